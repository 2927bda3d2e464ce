"""Splits a pipeline's prompts into training, validation and test rows.

The held-out rows are those that a run with the same `heldout_fraction` holds out, so a specialist
that megadistill trained on the file has never seen them.
"""

from __future__ import annotations

import heapq
import json
import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.config.data import DataConfig, PackagedSource, Source
from megadistill.config.matching import MatchConfig
from megadistill.config.pipelines import DomainConfig
from megadistill.data.controls import UnreadableTextError
from megadistill.data.formats import extra_columns
from megadistill.data.records import TURN, Record
from megadistill.data.split import Splitter, is_heldout, split_column, stable_hash
from megadistill.evaluate.matching import choose_metric, metric_title, reference_problem
from megadistill.pipelines.domain_items import Items
from megadistill.pipelines.domain_items import TokenCounts as TokenCounts
from megadistill.pipelines.domain_sources import name_of, read_records, with_fields, with_fields_of
from megadistill.support.atomic import atomic_file

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

FRACTIONS = (0.1, 0.15, 0.2, 0.25, 0.3, 0.35, 0.4)
"""The default held-out fraction is the first of these that gives the wanted rows."""
WANTED_ROWS = 32
MIN_ROWS = 4
MAX_ROWS = 4000
"""The desired, the smallest and the largest size of the validation and test sets."""
FEW_ROWS = 100
"""Validation rows below which the report warns that the choice of a model is noisy."""
SAMPLE_ROWS = 500
LONGEST_ROWS = 8
"""Token lengths are measured on a sample, and on the prompts and answers with the most text."""


@dataclass(frozen=True, slots=True)
class Rows:
    """A JSONL file of chats, which `kind: file` reads without field names."""

    path: Path
    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Domain:
    """A set of prompts after the split.

    Each validation and test row has one turn to write and a unique ID. They are shuffled, so the
    first N are a fair sample.
    """

    train: Rows
    validation: Rows
    test: Rows
    has_answers: bool
    """Whether every validation and test row has a reference answer. Otherwise, none has."""
    metric: MatchConfig | None
    prompt_tokens: TokenCounts
    answer_tokens: TokenCounts
    prefix_tokens: int
    """Length of the prefix that all prompts share, such as a system prompt."""
    caveats: tuple[str, ...]
    heldout_fraction: float
    num_unanswered: int
    """Number of training rows without an answer."""


def prepare_domain(
    config: DomainConfig,
    tokenizer: PreTrainedTokenizerBase,
    directory: Path,
    *,
    enable_thinking: bool | None = None,
    expects_answers: bool = True,
    wanted_rows: int = WANTED_ROWS,
) -> Domain:
    """Write `domain_train.jsonl`, `domain_validation.jsonl` and `domain_test.jsonl`.

    Raises `ValueError` if the rows cannot be read or scored, or are too few.
    """
    items = Items(tokenizer, enable_thinking)
    source = _Input(with_fields(config.source, "domain.source"), "domain.source", items)
    test = None
    if config.test is not None:
        test_source = with_fields_of(config.test, config.source, "domain.test")
        test = _Input(test_source, "domain.test", items)
    fraction = config.heldout_fraction
    split = _Split(source, test, fraction, has_answers=source.has_answers, wanted_rows=wanted_rows)
    if expects_answers and not split.has_answers:
        log.warning(
            "%s: %d of %d rows have an answer, so answers are not used. If a field holds them, add "
            "domain.source.answer=FIELD to the command.",
            source.name,
            source.num_answered,
            len(source.keys),
        )
    return split.write(directory, "domain", config.metric, warn_if_few=True)


def prepare_general(
    source: Source | None,
    tokenizer: PreTrainedTokenizerBase,
    directory: Path,
    *,
    enable_thinking: bool | None = None,
) -> Domain:
    """Write `general_train.jsonl`, `general_validation.jsonl` and `general_test.jsonl`.

    Without a `source`, the packaged general prompts are all held out. Raises `ValueError`.
    """
    items = Items(tokenizer, enable_thinking)
    named = with_fields(source or PackagedSource(name="general"), "general", answers=False)
    split = _Split(_Input(named, "general", items), None, None if source else 1, has_answers=False)
    return split.write(directory, "general", None, warn_if_few=False)


class _Input:
    """A source, which is read once for its split keys and again for its rows."""

    def __init__(self, source: Source, setting: str, items: Items) -> None:
        self.name = name_of(source)
        self.items = items
        self.keys: list[str] = []
        self.answered: list[bool] = []
        self._source = source
        self._setting = setting
        splitter = Splitter(DataConfig(pools={}))
        for record in read_records(source, setting):
            self.keys.append(splitter.key(record, record.messages).partition(TURN)[0])
            self.answered.append(items.last_turn(record).answer is not None)

    @property
    def num_answered(self) -> int:
        return sum(self.answered)

    @property
    def has_answers(self) -> bool:
        """Whether most rows have an answer, or enough of them to fill the held-out sets."""
        enough = min(len(self.keys) / 2, 2 * WANTED_ROWS / FRACTIONS[-1])
        return self.num_answered >= max(1, enough)

    def rows(self) -> Iterator[tuple[Record, str, bool]]:
        """Yield each record with its split key, and whether it has an answer."""
        records = read_records(self._source, self._setting, warn=False)
        return zip(records, self.keys, self.answered, strict=True)


@dataclass(slots=True)
class _Top:
    """The `size` records of the highest priority among those that were added."""

    size: int
    num_added: int = 0
    _heap: list[tuple[int, int, Record]] = field(default_factory=list)

    def add(self, record: Record, priority: int) -> None:
        self.num_added += 1
        push = heapq.heappush if len(self._heap) < self.size else heapq.heappushpop
        push(self._heap, (priority, self.num_added, record))

    def add_at_random(self, record: Record, key: str) -> None:
        self.add(record, stable_hash(f"order/{key}/{record.id}"))

    def records(self) -> list[Record]:
        return [record for _, _, record in sorted(self._heap, reverse=True)]


class _Split:
    """Assigns the rows of a source to the three sets, and writes them."""

    def __init__(
        self,
        source: _Input,
        test: _Input | None,
        fraction: float | None,
        *,
        has_answers: bool,
        wanted_rows: int = WANTED_ROWS,
    ) -> None:
        self._wanted_rows = wanted_rows
        self.has_answers = has_answers
        self._source = source
        self._test = test
        self._items = source.items
        self._test_keys = set(test.keys if test else ())
        self._fraction = fraction or next(filter(self._is_enough, FRACTIONS), FRACTIONS[-1])
        self._held_out = {"validation": _Top(MAX_ROWS), "test": _Top(MAX_ROWS)}
        self._sample = _Top(SAMPLE_ROWS)
        self._longest_prompts = _Top(LONGEST_ROWS)
        self._longest_answers = _Top(LONGEST_ROWS)
        self._num_unanswered = {"train": 0, "validation": 0, "test": 0}
        self._caveats: list[str] = []

    def write(
        self, directory: Path, name: str, metric: MatchConfig | None, *, warn_if_few: bool
    ) -> Domain:
        """Write the three files, whose names start with `name`."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        train = _write(directory / f"{name}_train.jsonl", self._training_rows())
        self._add_test_rows()
        try:
            sets = {side: self._as_items(rows) for side, rows in self._held_out.items()}
            sample = self._sample.records()
            self._check_sizes(train.count, sets)
            prompt_tokens, prefix = self._items.prompt_lengths(
                sample, self._longest_prompts.records()
            )
            answer_tokens = self._items.answer_lengths(
                sample if self.has_answers else [], self._longest_answers.records()
            )
            if self.has_answers:
                metric = metric or choose_metric(
                    [r.raw_answer for r in self._as_items(self._sample)]
                )
                sets = {side: self._scorable(rows, side, metric) for side, rows in sets.items()}
                self._check_sizes(train.count, sets)
        except UnreadableTextError as error:
            raise ValueError(f"{self._source.name}: {error}") from None
        self._add_caveats(len(sets["validation"]), warn_if_few=warn_if_few)
        return Domain(
            train=train,
            validation=_write(directory / f"{name}_validation.jsonl", sets["validation"]),
            test=_write(directory / f"{name}_test.jsonl", sets["test"]),
            has_answers=self.has_answers,
            metric=metric,
            prompt_tokens=prompt_tokens,
            answer_tokens=answer_tokens,
            prefix_tokens=prefix,
            caveats=tuple(self._caveats),
            heldout_fraction=self._fraction,
            num_unanswered=self._num_unanswered["train"],
        )

    def _side(self, key: str, fraction: float) -> str | None:
        """Name the set of the source's rows with this key, or None if the test file has it."""
        if key in self._test_keys:
            return None
        if not is_heldout(key, fraction):
            return "train"
        return "validation" if self._test or stable_hash(f"side/{key}") % 2 else "test"

    def _is_enough(self, fraction: float) -> bool:
        rows = zip(self._source.keys, self._source.answered, strict=True)
        keys = {key for key, is_answered in rows if is_answered or not self.has_answers}
        sides = [self._side(key, fraction) for key in keys]
        needed = ("validation",) if self._test else ("validation", "test")
        return all(sides.count(side) >= self._wanted_rows for side in needed)

    def _training_rows(self) -> Iterator[Record]:
        for record, key, is_answered in self._source.rows():
            if side := self._side(key, self._fraction):
                self._add(record, key, side, is_answered=is_answered)
            if side == "train":
                yield record

    def _add_test_rows(self) -> None:
        if self._test is None:
            return
        if self.has_answers and not self._test.num_answered:
            raise ValueError(
                f"{self._test.name}: has no answers, although {self._source.name} has. If a field "
                "holds them, add domain.test.answer=FIELD to the command."
            )
        for record, key, is_answered in self._test.rows():
            self._add(record, key, "test", is_answered=is_answered)

    def _add(self, record: Record, key: str, side: str, *, is_answered: bool) -> None:
        turn = self._items.last_turn(record)
        self._longest_prompts.add(turn, sum(len(message["content"]) for message in turn.messages))
        self._num_unanswered[side] += not is_answered
        if self.has_answers and not is_answered:
            return
        if self.has_answers:
            thought = turn.answer_fields.get("reasoning_content", "")
            self._longest_answers.add(turn, len(turn.raw_answer) + len(thought))
        self._sample.add_at_random(turn, key)
        if side != "train":
            self._held_out[side].add_at_random(turn, key)

    def _as_items(self, rows: _Top) -> list[Record]:
        return [self._items.item(record, answered=self.has_answers) for record in rows.records()]

    def _scorable(self, rows: Sequence[Record], side: str, metric: MatchConfig) -> list[Record]:
        """Leave out the rows whose reference the metric cannot use."""
        problems = {r.id: why for r in rows if (why := reference_problem(metric, r.raw_answer))}
        if problems:
            name, why = next(iter(problems.items()))
            text = (
                f"{metric_title(metric)} cannot score {len(problems)} of the {len(rows)} {side} "
                f"rows, such as {name!r} ({why})."
            )
            if 2 * len(problems) > len(rows):
                source = self._test if self._test and side == "test" else self._source
                raise ValueError(f"{source.name}: {text} Choose another --metric.")
            log.warning("%s They are left out.", text)
            # Caveats go on the model card, so they must not quote a row.
            self._caveats.append(f"{len(problems)} {side} rows cannot be scored and are left out.")
        return [record for record in rows if record.id not in problems]

    def _check_sizes(self, num_train: int, sets: dict[str, list[Record]]) -> None:
        sizes = {side: len({record.question for record in rows}) for side, rows in sets.items()}
        if self._fraction < 1:
            sizes = {"training": num_train, **sizes}
        if min(sizes.values()) >= MIN_ROWS:
            return
        if self._test and sizes["test"] < MIN_ROWS:
            raise ValueError(
                f"{self._test.name}: has {sizes['test']} usable prompts, expected at least "
                f"{MIN_ROWS}. Add rows."
            )
        found = ", ".join(f"{count} for {side}" for side, count in sizes.items())
        shared = (
            f" {self._num_shared} are left out because {self._test.name} has them too."
            if (self._test and self._num_shared)
            else ""
        )
        raise ValueError(
            f"{self._source.name}: too few rows. With a held-out fraction of {self._fraction:g}, "
            f"its {len(self._source.keys)} rows ({len(set(self._source.keys))} different prompts) "
            f"leave {found}, and each needs at least {MIN_ROWS}.{shared} Add rows; a few hundred "
            "give useful results."
        )

    @property
    def _num_shared(self) -> int:
        return sum(key in self._test_keys for key in self._source.keys)

    def _add_caveats(self, num_validation: int, *, warn_if_few: bool) -> None:
        unanswered = self._num_unanswered["validation"] + self._num_unanswered["test"]
        if self.has_answers and unanswered:
            self._caveats.append(f"{unanswered} held-out rows have no answer and are left out.")
        if self._num_shared:
            self._caveats.append(
                f"{self._num_shared} rows are left out of training and validation because the test "
                "file has the same prompts."
            )
        for side, rows in self._held_out.items():
            if rows.num_added > rows.size:
                log.info("Using a sample of %d of the %d %s rows.", rows.size, rows.num_added, side)
        if warn_if_few and num_validation < FEW_ROWS:
            self._caveats.append(
                f"There are only {num_validation} validation rows. One row changes the score by up "
                f"to {100 / num_validation:.1f} points, so the choice of a model is noisy."
            )


def _write(file: Path, records: Iterable[Record]) -> Rows:
    count = 0
    with atomic_file(file) as temporary, temporary.open("w", encoding="utf-8") as stream:
        for record in records:
            row = {"id": record.id, "messages": record.conversation, **extra_columns(record)}
            row.pop("answer_fields", None)  # They are in the last message.
            stream.write(json.dumps(row | split_column(record, row)) + "\n")
            count += 1
    return Rows(file, count)
