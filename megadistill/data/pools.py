"""Builds tokenized prompt pools with a held-out split and a deterministic sampling order.

A prompt is drawn by its position, which counts all prompts drawn from the pool so far. A resumed
run therefore needs only one integer per pool to continue exactly where it stopped.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from megadistill.config.data import DataConfig
from megadistill.data import examples
from megadistill.data.examples import (
    RecordExamples,
    Settings,
    TrainingExample,
    merge_turns,
    read_examples,
)
from megadistill.data.prompt_table import PromptTable, TableBuilder
from megadistill.data.sources import read_pool
from megadistill.data.split import Splitter, stable_hash
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import answered_ids, describe, missing_answer
from megadistill.data.tokens.template import CALLS, RESULTS, TOOLS, template_of
from megadistill.types import Int64Array, Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

SideFinder = Callable[
    [str, DataConfig, "PreTrainedTokenizerBase", float | None], Mapping[str, bool]
]
"""Maps a pool's name, its settings, the tokenizer and `max_answered` to `Splitter`'s `sides`."""

_REMEDIES = {
    examples.MASKED: "Add rows whose answers can be trained on.",
    examples.CALL_OMITTED: "Use a chat template that renders tool calls.",
    examples.UNUSABLE: "Set data.unusable=0 to see why a record is rejected.",
    examples.NO_ANSWER: "Add answers, or name their field in the source's `answer`.",
}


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

    Raises:
        ValueError: A pool is empty, a record is unusable, or an answer is missing.
    """
    pools = {}
    for name in names:
        settings = Settings(
            data=config,
            turns=config.pools[name].turns,
            needs_answers=name in answered,
            max_answered=max_answered,
        )
        sides = None
        if sides_by_id and config.split == "id":
            sides = sides_by_id(name, config, tokenizer, max_answered)
        builder = _PoolBuilder(
            name,
            settings,
            sides,
            is_supervised=name in supervised,
            by_columns=name in split_by_columns,
        )
        records = read_pool(
            config.pools[name],
            f"data.pools.{name}",
            columns=name in with_columns,
            teacher_columns=(teacher_columns or {}).get(name, ()),
            needs_answers=name in answered,
            keeps_unfinished=name in distilled,
        )
        for outcome in read_examples(records, template_of(tokenizer), settings):
            builder.add(outcome)
        pools[name] = builder.finish(seed, shuffle=config.pools[name].shuffle)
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

    def add(self, outcome: RecordExamples) -> None:
        record = outcome.record
        self._num_records += 1
        self._dropped.update(outcome.dropped)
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
        else:
            self._add_to_train(outcome.examples)

    def finish(self, seed: int, *, shuffle: bool) -> PromptPool:
        dropped = self._dropped
        pool = PromptPool(
            name=self._name,
            train=self._train.finish(),
            heldout=self._heldout.finish(),
            num_dropped=dropped[examples.PROMPT_TOO_LONG] + dropped[examples.ANSWER_TOO_LONG],
            num_unusable=self._num_unusable,
            dropped=dict(dropped),
            num_records=self._num_records,
            num_shortened=self._num_shortened,
            seed=seed,
            shuffle=shuffle,
        )
        self._warn()
        if not (pool.heldout if self._settings.data.pools[self._name].heldout else pool.train):
            raise ValueError(self._why_empty(pool))
        return pool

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
                f"data.pools.{self._name}.turns=all to train on the turns that it can render."
            )

    def _add_to_train(self, turns: Sequence[TrainingExample]) -> None:
        if self._settings.needs_answers and turns[-1].record.answer is None:
            self._dropped[examples.NO_ANSWER] += 1
            if self._num_unusable > self._settings.data.unusable:
                raise missing_answer(self._name, turns[-1].record.id)
            return
        for example in merge_turns(turns) if self._is_supervised else turns:
            self._train.add(example, with_target=self._is_supervised)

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
            f"{self._dropped[reason]} were dropped because {reason}, "
            for reason in (
                examples.MASKED,
                examples.CALL_OMITTED,
                examples.UNUSABLE,
                examples.NO_ANSWER,
            )
            if self._dropped[reason]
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
