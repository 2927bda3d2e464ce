"""Builds tokenized prompt pools with a held-out split and a deterministic sampling order.

A prompt is drawn by its position, which counts all prompts drawn from the pool so far. A resumed
run therefore needs only one integer per pool to continue exactly where it stopped.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from megadistill.config import ConfigError
from megadistill.config.data import DataConfig
from megadistill.data import examples
from megadistill.data.examples import (
    RecordExamples,
    Settings,
    TrainingExample,
    merge_turns,
    read_examples,
)
from megadistill.data.overlap import Overlap, find_overlap
from megadistill.data.prompt_table import PromptTable, TableBuilder
from megadistill.data.records import Record
from megadistill.data.sources import read_pool
from megadistill.data.split import Splitter, stable_hash
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import answered_ids, describe, missing_answer
from megadistill.data.tokens.template import CALLS, RESULTS, TOOLS, ChatTemplate, template_of
from megadistill.types import Int64Array, Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

SideFinder = Callable[
    [str, DataConfig, "PreTrainedTokenizerBase", float | None], Mapping[str, bool]
]
"""Maps a pool's name, its settings, the tokenizer and `max_answered` to `Splitter`'s `sides`."""

VALIDATED = "a pool with `heldout: true` has the same prompt or image"
"""The reason for which a validation pool keeps an example out of training."""
TOO_LONG = (examples.PROMPT_TOO_LONG, examples.ANSWER_TOO_LONG)

_REMEDIES = {
    VALIDATED: "Remove the rows that both pools have from one of them.",
    examples.MASKED: "Add rows whose answers can be trained on.",
    examples.CALL_OMITTED: "Use a chat template that renders tool calls.",
    examples.UNUSABLE: "Set data.unusable=0 to see why a record is rejected.",
    examples.NO_ANSWER: "Add answers, or name their field in the source's `answer`.",
}


class DroppedRowsError(ConfigError):
    """A trained pool that would lose more than `data.max_dropped_fraction` of its rows."""


class EmptyPoolError(ValueError):
    """A pool that has no prompt left, with its counts."""

    def __init__(self, message: str, pool: PromptPool) -> None:
        super().__init__(message)
        self.pool = pool


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptPool:
    """The prompts of one pool. Each record is in `train` or in `heldout` (see `data.split`)."""

    name: str
    train: Sequence[Prompt]
    heldout: Sequence[Prompt]
    num_dropped: int
    """Number of examples that were too long, even as a single turn, or with their answer."""
    seed: int
    num_unusable: int = 0
    """Number of records that the tokenizer or its chat template rejected, or without an answer."""
    dropped: Mapping[str, int] = field(default_factory=dict)
    """Number of examples that were dropped, by reason."""
    dropped_fraction: float = 0.0
    """The fraction of the examples, or of the records if that is higher, that was dropped."""
    num_records: int = 0
    """Number of records that were read. A conversation can give several examples."""
    num_shortened: int = 0
    """Number of records that lost their oldest turns."""
    shuffle: bool = True

    def draw(self, position: int, count: int) -> list[Prompt]:
        """Return `count` prompts of an infinite stream, starting at `position`."""
        return [self.train[row] for row in self.rows(position, count)]

    def rows(self, position: int, count: int) -> list[int]:
        """Return the indices in `train` of the prompts that `draw` returns.

        Each epoch samples the pool without replacement and, with `shuffle`, has its own order.
        """
        size = len(self.train)
        orders = {
            index: self._order(index)
            for index in range(position // size, (position + count - 1) // size + 1)
        }
        return [
            orders[number // size][number % size] for number in range(position, position + count)
        ]

    def describe_dropped(self) -> str:
        """Give the dropped fraction, and the number of examples for each reason."""
        reasons = "; ".join(f"{count:,} because {why}" for why, count in self.dropped.items())
        return f"{self.dropped_fraction:.1%} of {self.num_records:,} rows ({reasons})"

    @property
    def needed_allowance(self) -> float:
        """The dropped fraction, rounded up to a value for `data.max_dropped_fraction`."""
        return math.ceil(round(100 * self.dropped_fraction, 9)) / 100

    def _order(self, epoch: int) -> Sequence[int]:
        if not self.shuffle:
            return range(len(self.train))
        key = [self.seed, stable_hash(self.name) % 2**32, epoch]
        order: Sequence[int] = np.random.default_rng(key).permutation(len(self.train)).tolist()
        return order


def make_pools(  # noqa: PLR0913 - each use of a pool is a keyword
    config: DataConfig,
    tokenizer: PreTrainedTokenizerBase,
    seed: int,
    names: Iterable[str],
    *,
    max_answered: float | None = None,
    answered: Collection[str] = (),
    supervised: Collection[str] = (),
    distilled: Collection[str] = (),
    with_columns: Collection[str] = (),
    split_by_columns: Collection[str] = (),
    teacher_columns: Mapping[str, Collection[str]] | None = None,
    sides_by_id: SideFinder | None = None,
    overlap: Overlap | None = None,
    trained: Collection[str] = (),
    context: Callable[[], int] | None = None,
) -> dict[str, PromptPool]:
    """Read, tokenize and split the named pools.

    Each selected assistant turn becomes a prompt whose `token_ids` end with the generation prompt.
    `targets.with_target` gives the tokens to train on its answer.

    Args:
        config: The pools and their settings.
        tokenizer: The tokenizer with the chat template.
        seed: The seed of the sampling order.
        names: The pools to build.
        max_answered: Token limit for a prompt plus its answer, if answers are trained on.
        answered: The pools in which every training prompt needs an answer.
        supervised: The pools from which nothing is sampled, if `max_answered` is given. Their
            training prompts come with their targets, and the turns of a conversation share one
            prompt wherever the chat template allows it.
        distilled: The pools whose answers only divergences train on. They keep truncated ones.
        with_columns: The pools whose prompts keep the other fields of their rows.
        split_by_columns: Those of them in which these fields also decide what is held out.
        teacher_columns: The fields that hold teachers' prompts, by pool.
        sides_by_id: With `data.split: id`, it decides the sides of the records that it lists.
        overlap: The related rows, if other pools count too. By default, only these do.
        trained: The pools to which `data.max_dropped_fraction` applies.
        context: Returns the model's context length, up to which an error suggests higher limits.

    Raises:
        DroppedRowsError: A trained pool loses too many rows.
        ValueError: A pool is empty, a record is unusable, or an answer is missing.
    """

    def read(name: str) -> Iterator[Record]:
        return read_pool(
            config.pools[name],
            f"data.pools.{name}",
            columns=name in with_columns,
            teacher_columns=(teacher_columns or {}).get(name, ()),
            needs_answers=name in answered,
            keeps_unfinished=name in distilled,
        )

    names = list(names)
    overlap = overlap or find_overlap(config, {n: read(n) for n in names}, split_by_columns)
    template = template_of(tokenizer)
    pools = {}
    for name in names:
        settings = Settings(
            data=config,
            turns=config.pools[name].turns,
            needs_answers=name in answered,
            max_answered=max_answered,
        )
        sides = overlap.sides.get(name)
        if sides_by_id and config.split == "id":
            sides = sides_by_id(name, config, tokenizer, max_answered)
        builder = _PoolBuilder(
            name,
            settings,
            sides,
            overlap.validated.get(name, {}),
            is_supervised=name in supervised,
            by_columns=name in split_by_columns,
        )
        for outcome in read_examples(read(name), template, settings):
            builder.add(outcome)
        pools[name] = builder.finish(seed, shuffle=config.pools[name].shuffle)
        if name in trained and not config.is_lenient:
            builder.check_dropped(pools[name], template, context)
        builder.check_not_empty(pools[name])
    return pools


def answer_ids(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Return the tokens that the chat template renders for the answer and the end of its turn.

    They follow the `token_ids` of `targets.with_target(prompt, tokenizer)`, which can differ from
    the prompt's own. Raises `ValueError` if the prompt has no answer.
    """
    return list(answered_ids(prompt, tokenizer)[1])


def token_counts(prompts: Sequence[Prompt]) -> Int64Array:
    """Return the length of each prompt, including its target if it has one."""
    if isinstance(prompts, PromptTable):
        return prompts.num_tokens
    return np.array(
        [len(p.token_ids) + len(p.target.token_ids if p.target else ()) for p in prompts]
    )


def answer_counts(prompts: Sequence[Prompt]) -> Int64Array:
    """Return the number of trained tokens in each prompt's answer, or 0 if it is not known."""
    if isinstance(prompts, PromptTable):
        return prompts.num_trained
    return np.array([np.count_nonzero(p.target.weights) if p.target else 0 for p in prompts])


class _PoolBuilder:
    """Splits one pool's examples, and counts the dropped and shortened ones."""

    def __init__(
        self,
        name: str,
        settings: Settings,
        sides: Mapping[str, bool] | None,
        validated: Mapping[str, str],
        *,
        is_supervised: bool,
        by_columns: bool,
    ) -> None:
        self._name = name
        self._settings = settings
        self._is_supervised = is_supervised
        self._splitter = Splitter(settings.data, sides, by_columns=by_columns, pool=name)
        self._train = TableBuilder(name, needs_answers=settings.needs_answers)
        self._heldout = TableBuilder(name, needs_answers=settings.needs_answers)
        self._dropped: Counter[str] = Counter()
        self._ignored: Counter[str] = Counter()
        self._num_records = 0
        self._num_shortened = 0
        self._leaving_prompt: list[str] = []
        self._validated = validated
        self._num_examples = 0
        """The examples that are kept, before any are merged."""
        self._num_kept_records = 0
        self._first_dropped: dict[str, str] = {}
        """The ID of the first record that lost an example, by reason."""
        self._too_long: list[Record] = []

    def add(self, outcome: RecordExamples) -> None:
        record = outcome.record
        self._num_records += 1
        self._drop(record, outcome.dropped)
        if any(reason in TOO_LONG for reason in outcome.dropped):
            self._too_long.append(record)
        if outcome.error and self._num_unusable > self._settings.data.unusable:
            raise UnreadableTextError(f"{describe(self._name, record.id)}: {outcome.error}")
        self._check_tools(outcome)
        self._ignored.update(outcome.ignored)
        if not outcome.examples:
            return
        self._num_shortened += outcome.is_shortened
        if outcome.leaves_prompt:
            self._leaving_prompt.append(record.id)
        if self._splitter.holds_out(record, outcome.examples[-1].record.messages):
            for example in outcome.examples:
                self._heldout.add(example, with_target=False)
        elif not self._add_to_train(record, outcome.examples):
            return
        self._num_examples += len(outcome.examples)
        self._num_kept_records += 1

    def finish(self, seed: int, *, shuffle: bool) -> PromptPool:
        dropped = self._dropped
        fraction = max(
            dropped.total() / max(1, dropped.total() + self._num_examples),
            (self._num_records - self._num_kept_records) / max(1, self._num_records),
        )
        pool = PromptPool(
            name=self._name,
            train=self._train.finish(),
            heldout=self._heldout.finish(),
            num_dropped=sum(dropped[reason] for reason in TOO_LONG),
            num_unusable=self._num_unusable,
            dropped=dict(dropped),
            dropped_fraction=fraction,
            num_records=self._num_records,
            num_shortened=self._num_shortened,
            seed=seed,
            shuffle=shuffle,
        )
        self._warn()
        return pool

    def check_dropped(
        self, pool: PromptPool, template: ChatTemplate, context: Callable[[], int] | None
    ) -> None:
        """Raise `DroppedRowsError` if more is dropped than the config allows, or everything."""
        allowed = self._settings.data.max_dropped_fraction
        if pool.dropped_fraction <= allowed and pool.dropped_fraction < 1:
            return
        reason, _ = self._dropped.most_common(1)[0]
        first = self._first_dropped[reason]
        twin = f", which repeats {self._validated[first]}" if reason == VALIDATED else ""
        sentences = [
            f"data.pools.{self._name}: training would drop {pool.describe_dropped()}, such as "
            f"record {first!r}{twin}.",
            *(self._length_advice(template, context()) if self._too_long and context else ()),
            *(text for why, text in _REMEDIES.items() if self._dropped[why]),
        ]
        if pool.dropped_fraction < 1:
            sentences.append(
                f"To train without them, set data.max_dropped_fraction={pool.needed_allowance:g} "
                f"(it is {allowed:g})."
            )
        raise DroppedRowsError(" ".join(sentences))

    def check_not_empty(self, pool: PromptPool) -> None:
        """Raise `ValueError` if the pool has nothing to train on or, if held out, to evaluate."""
        if not (pool.heldout if self._settings.data.pools[self._name].heldout else pool.train):
            raise EmptyPoolError(self._why_empty(pool), pool)

    def _length_advice(self, template: ChatTemplate, context: int) -> Iterator[str]:
        """Name the limits that keep the long rows, by reading them with the model's context."""
        given = self._settings
        settings = replace(
            given,
            data=given.data.model_copy(update={"max_prompt_tokens": context}),
            max_answered=given.max_answered and context,
        )
        prompt = whole = num_beyond = 0
        for outcome in read_examples(self._too_long, template, settings):
            num_beyond += sum(reason in TOO_LONG for reason in outcome.dropped)
            for one in outcome.examples:
                prompt = max(prompt, len(one.prompt_ids))
                whole = max(whole, 0 if one.answered_ids is None else len(one.answered_ids))
        limits = [f"data.max_prompt_tokens={prompt}"] * (prompt > given.data.max_prompt_tokens)
        limits += [f"algorithm.max_tokens={whole}"] * (whole > (given.max_answered or whole))
        if limits:
            yield f"To keep the long rows, set {' and '.join(limits)}."
        if given.max_answered and whole > given.max_answered:
            yield "Every model's context must hold that, and any response that follows it."
        if num_beyond:
            yield f"No limit keeps the {num_beyond:,} that exceed the model's {context:,} tokens."

    def _drop(self, record: Record, reasons: Iterable[str]) -> None:
        for reason in reasons:
            self._dropped[reason] += 1
            self._first_dropped.setdefault(reason, record.id)

    @property
    def _num_unusable(self) -> int:
        return self._dropped[examples.UNUSABLE] + self._dropped[examples.NO_ANSWER]

    def _check_tools(self, outcome: RecordExamples) -> None:
        """Raise `ValueError` if the default, to train on every turn, cannot be kept."""
        lost = sorted(outcome.ignored & {CALLS, RESULTS, TOOLS})
        if lost and self._settings.needs_answers and self._settings.turns is None:
            raise ValueError(
                f"{describe(self._name, outcome.record.id)} has {' and '.join(lost)}, which the "
                "chat template leaves out. Use a chat template that renders them, or set "
                f"data.pools.{self._name}.turns=all to train only on any answers before the first "
                "call."
            )

    def _add_to_train(self, record: Record, turns: Sequence[TrainingExample]) -> bool:
        """Add a record's turns unless they must be dropped, and return whether they were added."""
        if record.id in self._validated:
            self._drop(record, [VALIDATED] * len(turns))
            return False
        if self._settings.needs_answers and turns[-1].record.answer is None:
            self._drop(record, [examples.NO_ANSWER])
            if self._num_unusable > self._settings.data.unusable:
                raise missing_answer(self._name, turns[-1].record.id)
            return False
        for example in merge_turns(turns) if self._is_supervised else turns:
            self._train.add(example, with_target=self._is_supervised)
        return True

    def _warn(self) -> None:
        key = f"data.pools.{self._name}"
        for part, count in sorted(self._ignored.items()):
            effect = (
                "They are cut before their first call"
                if part == CALLS
                else "The model will not see this part"
            )
            log.warning(
                "%s: the chat template leaves out %s, which %d of the %d records have. %s. To keep "
                "it, use a chat template that renders it.",
                key,
                part,
                count,
                self._num_records,
                effect,
            )
        if self._leaving_prompt:
            log.warning(
                "%s: in %d of the %d records, such as %r, the rendered answer does not follow the "
                "prompt that the model gets when it generates. Usually the answer has a thought "
                "while thinking is off, or the prompt opens a thought that the rendered answer "
                "lacks. They are trained as rendered; check them with `megadistill data show`.",
                key,
                len(self._leaving_prompt),
                self._num_records,
                self._leaving_prompt[0],
            )

    def _why_empty(self, pool: PromptPool) -> str:
        settings = self._settings
        limit = f"data.max_prompt_tokens = {settings.data.max_prompt_tokens}"
        if settings.max_answered is not None:
            limit += f", or than {settings.max_answered} tokens with their answer"
        others = "".join(
            f"{count} were dropped because {reason}, "
            for reason, count in pool.dropped.items()
            if reason not in TOO_LONG
        )
        return (
            f"data.pools.{self._name}: no prompt is left to train on ({pool.num_dropped} were "
            f"longer than {limit}, {others}and {len(pool.heldout)} are held out). "
            f"{self._advice(pool)}"
        )

    def _advice(self, pool: PromptPool) -> str:
        """Name a remedy for each cause that emptied the pool."""
        remedies = [text for reason, text in _REMEDIES.items() if self._dropped[reason]]
        if pool.num_dropped:
            remedies.append("Raise the length limit.")
        if pool.heldout:
            remedies.append("Add data, or lower data.heldout_fraction.")
        return " ".join(remedies) or "Add data."
