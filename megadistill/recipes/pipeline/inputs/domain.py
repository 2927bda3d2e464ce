"""Splits a pipeline's prompts into training, validation and test rows.

The held-out rows are those that a run with the same `heldout_fraction` holds out, so a specialist
that megadistill trained on the file has never seen them. With a test file, they come from it.
Facts cannot be held out, so a domain of knowledge is validated and tested on reworded rows.
"""

import heapq
import json
import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, repeat
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.common.utils.atomic import atomic_file
from megadistill.common.utils.extensions import ExtensionError, extension_problems
from megadistill.config.data import DataConfig, RowsSource, Source
from megadistill.config.domain import DomainConfig
from megadistill.config.matching import MatchConfig
from megadistill.data.records import TURN, Record, last_question, trainable_turns
from megadistill.data.rows.conversion import extra_columns
from megadistill.data.shared_text import SharedText
from megadistill.data.split import Splitter, is_heldout, record_key, split_column, stable_hash
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.evaluate.matching import (
    choose_metric,
    for_facts,
    metric_title,
    metric_warning,
    reference_problem,
    rules_of,
    score_answer,
)
from megadistill.recipes.pipeline.inputs.domain_facts import (
    PARAPHRASES,
    Knowledge,
    TrainedFacts,
    best_worded,
    describe,
)
from megadistill.recipes.pipeline.inputs.domain_items import Items, TokenCounts
from megadistill.recipes.pipeline.inputs.domain_kind import Kind, kind_of
from megadistill.recipes.pipeline.inputs.domain_leaks import separate
from megadistill.recipes.pipeline.inputs.domain_paraphrases import (
    paraphrase_field,
    read_paraphrases,
)
from megadistill.recipes.pipeline.inputs.domain_sources import (
    name_of,
    read_records,
    with_fields,
    with_fields_of,
)
from megadistill.recipes.pipeline.inputs.reference_checks import check_references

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
"""Held-out rows below which the report warns that the scores are noisy."""
PART_SHARE = 0.9
"""The share of a test file's prompts that the source must have for it to count as a part of it."""
PART_SEEN = (
    "The test file is a part of the domain file. If the specialist was trained on these rows, its "
    "score on them is too high, and the other models seem to lose more than they do."
)
SAMPLE_ROWS = 500
LONGEST_ROWS = 8
"""Token lengths are measured on a sample, and on the prompts and answers with the most text."""
SAMPLE_CHARS = 8_000_000
"""The amount of text at which a sample of long rows ends."""
TRIAL_ROWS = 8
"""Rows of each set on which the user's own metric is tried before any work."""
MAYBE_FACTS = (
    "Held-out rows test a way of answering, and not whether facts were learned. If these rows are "
    "meant to teach facts, add domain.knowledge=true to the command."
)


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
    """The fraction of the source that is held out, which may be 0 with a test file or facts."""
    num_unanswered: int
    """Number of training rows without an answer."""
    is_validated_on_test: bool = False
    """Whether the validation rows come from the test file."""
    has_own_test: bool = False
    """Whether only the test rows do."""
    knowledge: Knowledge | None = None
    """The facts that validation and test rows ask about, or None if those rows are held out."""
    may_be_facts: bool = False
    """Whether rows are held out although their text leaves open whether they are facts."""

    @property
    def tested(self) -> tuple[Rows, ...]:
        """The held-out rows that come from the same file as the test rows."""
        return (self.test,) if self.has_own_test else (self.test, self.validation)

    @property
    def fact_questions(self) -> str | None:
        """The name of validation and test rows in reports, if they ask about trained facts."""
        if self.knowledge is None:
            return None
        return "reworded training rows" if self.knowledge.is_reworded else "training rows"

    @property
    def asked_ids(self) -> frozenset[str]:
        """The IDs of the training rows that state the fact of a validation or test row."""
        return frozenset(self.knowledge.asked_ids if self.knowledge else ())


def prepare_domain(  # noqa: PLR0913 - all but three are optional keywords
    config: DomainConfig,
    tokenizer: PreTrainedTokenizerBase,
    directory: Path,
    *,
    enable_thinking: bool | None = None,
    expects_answers: bool = True,
    wanted_rows: int = WANTED_ROWS,
    is_source_seen: bool = True,
) -> Domain:
    """Write `domain_train.jsonl`, `domain_validation.jsonl` and `domain_test.jsonl`.

    `is_source_seen` says that a model may have been trained on all of the source. Rows that a
    test file has too then stay in training. A test file is divided into validation and test rows.

    Raises `ValueError` if the rows cannot be read or scored, or are too few.
    """
    metric = config.metric
    if metric is not None and (problems := extension_problems(metric)):
        raise ValueError(f"domain.metric{problems[0]}")
    scores_calls = metric is None or metric.kind == "custom" or "tool_calls" in rules_of(metric)
    items = Items(tokenizer, enable_thinking, scores_calls)
    named = with_fields(config.source, "domain.source")
    named_test = config.test and with_fields_of(config.test, config.source, "domain.test")
    paraphrase = paraphrase_field(named, config.paraphrase)
    source = _Input(named, "domain.source", items, paraphrase)
    if source.num_cut and not is_source_seen:
        advice = "Choose a base model that supports tools" if scores_calls else "Leave out --metric"
        raise ValueError(
            f"{source.name}: the chat template cannot render the tool calls or results of "
            f"{source.num_cut} rows, so their later answers would not be trained. {advice}, or "
            "remove those rows."
        )
    test = _Input(named_test, "domain.test", items) if named_test else None
    doubts = check_references(named, "domain.source", named_test, is_strict=True)
    kind = _detected_kind(config, source)
    split = _fact_split(config, kind, source, test) or _Split(
        source,
        test,
        config.heldout_fraction,
        has_answers=source.has_answers,
        wanted_rows=wanted_rows,
        is_source_seen=is_source_seen,
    )
    if expects_answers and not split.has_answers:
        log.warning(
            "%s: %d of %d rows have an answer, so answers are not used. If a field holds them, add "
            "domain.source.answer=FIELD to the command.",
            source.name,
            source.num_answered,
            len(source.keys),
        )
    num_hidden = source.num_hidden_calls + (test.num_hidden_calls if test else 0)
    if num_hidden and (caveat := items.hidden_calls_caveat(num_hidden)):
        doubts.append(caveat)
        log.warning("%s", caveat)
    domain = split.write(directory, "domain", metric)
    may_be_facts = kind != "skill" and domain.knowledge is None
    return replace(domain, caveats=(*domain.caveats, *doubts), may_be_facts=may_be_facts)


class _Input:
    """A source, which is read once for its split keys and again for its rows."""

    def __init__(
        self, source: Source, setting: str, items: Items, paraphrase: str | None = None
    ) -> None:
        if paraphrase and isinstance(source, RowsSource):
            source = source.model_copy(update={"ignore": (*source.ignore, paraphrase)})
        self.paraphrase = paraphrase
        self.sample = _TopRecords(SAMPLE_ROWS)
        self.name = name_of(source)
        self.is_lenient = isinstance(source, RowsSource) and source.is_lenient
        self.items = items
        self.keys: list[str] = []
        self.answered: list[bool] = []
        self.num_hidden_calls = 0
        self.num_cut = 0
        """Number of conversations whose later answers the chat template cannot render."""
        self._source = source
        self._setting = setting
        splitter = Splitter(DataConfig(pools={}))
        for record in read_records(source, setting):
            self.keys.append(splitter.key(record, record.messages).partition(TURN)[0])
            _reject_prefill(record, source, setting)
            adapted = items.adapted(record)
            turn = items.last_turn(adapted)
            num_answers = len(trainable_turns(record.conversation))
            self.num_cut += len(trainable_turns(turn.conversation)) < num_answers
            self.answered.append(turn.answer is not None)
            if turn.answer is not None:
                self.sample.add_at_random(turn, self.keys[-1])
            self.num_hidden_calls += items.hides_calls(record if items.scores_calls else adapted)

    @property
    def num_answered(self) -> int:
        return sum(self.answered)

    @property
    def has_answers(self) -> bool:
        """Whether most rows have an answer, or enough of them to fill the held-out sets."""
        enough = min(len(self.keys) / 2, 2 * WANTED_ROWS / FRACTIONS[-1])
        return self.num_answered >= max(1, enough)

    def usable_keys(self, *, needs_answer: bool) -> set[str]:
        """Return the different keys of the rows that can be held out."""
        rows = zip(self.keys, self.answered, strict=True)
        return {key for key, is_answered in rows if is_answered or not needs_answer}

    def rows(self) -> Iterator[tuple[Record, str, bool]]:
        """Yield each record with its split key, and whether it has an answer."""
        records = read_records(self._source, self._setting, warn=False)
        return zip(map(self.items.adapted, records), self.keys, self.answered, strict=True)

    def facts(self) -> Iterator[Record]:
        """Yield the last turn of each answered row, with its paraphrases."""
        wordings: Iterator[tuple[str, list[str]]] = repeat(("", []), len(self.keys))
        if self.paraphrase and isinstance(self._source, RowsSource):
            wordings = read_paraphrases(self._source, self.paraphrase)
        for (record, _, is_answered), (bare, texts) in zip(self.rows(), wordings, strict=True):
            if is_answered:
                turn = self.items.last_turn(record)
                # The user turn may also have a context or options, which must stay.
                whole = last_question(turn.messages)
                before, _, after = whole.rpartition(bare if bare and bare in whole else whole)
                yield replace(turn, columns={PARAPHRASES: [before + one + after for one in texts]})


@dataclass(slots=True)
class _TopRecords:
    """Keeps the `size` records with the highest priority."""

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
        is_source_seen: bool = False,
    ) -> None:
        self._wanted_rows = wanted_rows
        self.has_answers = has_answers
        self._source = source
        self._test = test
        self._items = source.items
        self._is_test_unseen = test is not None and is_source_seen
        num_test_prompts = len(test.usable_keys(needs_answer=has_answers)) if test else 0
        self._divides_test = num_test_prompts >= 2 * MIN_ROWS
        self._test_keys = set(test.keys if test else ())
        # A test file that was cut out of the source is the user's own held-out part of it.
        is_part = len(self._test_keys.intersection(source.keys)) >= PART_SHARE * len(
            self._test_keys
        )
        self._trains_on_shared = self._is_test_unseen and not is_part
        self._fraction = fraction or self._default_fraction()
        num_test = 2 * MAX_ROWS if self._divides_test else MAX_ROWS
        self._held_out = {"validation": _TopRecords(MAX_ROWS), "test": _TopRecords(num_test)}
        self._sample = _TopRecords(SAMPLE_ROWS)
        self._longest_prompts = _TopRecords(LONGEST_ROWS)
        self._longest_answers = _TopRecords(LONGEST_ROWS)
        self._num_unanswered = 0
        self._unanswered_training_rows: set[int] = set()
        self._caveats: list[str] = []
        self._leak_note = ""

    def write(self, directory: Path, name: str, metric: MatchConfig | None) -> Domain:
        """Write the three files, whose names start with `name`."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        train = write_records(directory / f"{name}_train.jsonl", self._training_rows())
        self._add_test_rows()
        try:
            train, sets = self._sets(train, name)
            sample = _truncated_sample(self._sample.records())
            self._check_sizes(train.count, sets)
            prompt_tokens, prefix = self._items.prompt_lengths(
                sample, self._longest_prompts.records()
            )
            answer_tokens = self._items.answer_lengths(
                sample if self.has_answers else [], self._longest_answers.records()
            )
            if self.has_answers:
                metric = metric or self._choose_metric(self._as_items(sample))
                sets = {side: self._scorable(rows, side, metric) for side, rows in sets.items()}
                self._check_sizes(train.count, sets)
        except UnreadableTextError as error:
            raise ValueError(f"{self._source.name}: {error}") from None
        self._add_caveats(sum(map(len, sets.values())))
        return Domain(
            train=train,
            validation=write_records(directory / f"{name}_validation.jsonl", sets["validation"]),
            test=write_records(directory / f"{name}_test.jsonl", sets["test"]),
            has_answers=self.has_answers,
            metric=metric,
            prompt_tokens=prompt_tokens,
            answer_tokens=answer_tokens,
            prefix_tokens=prefix,
            caveats=tuple(self._caveats),
            heldout_fraction=self._fraction,
            num_unanswered=len(self._unanswered_training_rows),
            is_validated_on_test=self._divides_test,
            has_own_test=self._test is not None and not self._divides_test,
        )

    def _side(self, key: str, fraction: float) -> str | None:
        """Return the split of the source's rows with this key, or None if they are left out."""
        if key in self._test_keys:
            # Leaving a row out of training helps only if no model has been trained on it yet.
            return "train" if self._trains_on_shared else None
        if not is_heldout(key, fraction):
            return "train"
        if self._divides_test:
            return None
        return "validation" if self._test or stable_hash(f"side/{key}") % 2 else "test"

    def _default_fraction(self) -> float:
        return 0 if self._divides_test else next(filter(self._is_enough, FRACTIONS), FRACTIONS[-1])

    def _is_enough(self, fraction: float) -> bool:
        keys = self._source.usable_keys(needs_answer=self.has_answers)
        sides = [self._side(key, fraction) for key in keys]
        needed = ("validation",) if self._test else ("validation", "test")
        return all(sides.count(side) >= self._wanted_rows for side in needed)

    def _training_rows(self) -> Iterator[Record]:
        position = 0
        for record, key, is_answered in self._source.rows():
            if side := self._side(key, self._fraction):
                self._add(record, key, side, is_answered=is_answered)
            if side == "train":
                if not is_answered:
                    self._unanswered_training_rows.add(position)
                position += 1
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
        for turn in self._items.turns(record):
            self._add_turn(turn, key, side, is_answered=is_answered)

    def _add_turn(self, turn: Record, key: str, side: str, *, is_answered: bool) -> None:
        self._longest_prompts.add(turn, sum(len(message["content"]) for message in turn.messages))
        self._num_unanswered += not is_answered and side != "train"
        if self.has_answers and not is_answered:
            return
        if self.has_answers:
            thought = turn.answer_fields.get("reasoning_content", "")
            self._longest_answers.add(turn, len(turn.raw_answer) + len(thought))
        self._sample.add_at_random(turn, key)
        if side != "train":
            self._held_out[side].add_at_random(turn, key)

    def _sets(self, train: Rows, name: str) -> tuple[Rows, dict[str, list[Record]]]:
        """Return the training rows, and the validation and test items that none of them leaks."""
        held_out = {side: rows.records() for side, rows in self._held_out.items()}
        wanted_rows = 0 if self._is_test_unseen else self._wanted_rows
        separation = separate(
            held_out, train.path, train.count, wanted_rows, is_lenient=self._source.is_lenient
        )
        caveats = separation.caveats(name)
        for caveat in caveats:
            log.warning("%s", caveat)
        self._caveats += caveats
        self._leak_note = "".join(f" {caveat}" for caveat in caveats)
        self._unanswered_training_rows -= separation.removed
        sets = _halves(separation.held_out["test"]) if self._divides_test else separation.held_out
        sizes = list(map(len, sets.values()))
        if self._test is None and min(sizes) < MIN_ROWS <= sum(sizes) // 2:
            sets = _halves([*sets["validation"], *sets["test"]])  # Hashes divide few rows unevenly.
        items = {side: self._as_items(rows) for side, rows in sets.items()}
        return Rows(train.path, train.count - len(separation.removed)), items

    def _as_items(self, records: Iterable[Record]) -> list[Record]:
        return [self._items.item(record, answered=self.has_answers) for record in records]

    def _choose_metric(self, items: Sequence[Record]) -> MatchConfig:
        references = [item.raw_answer for item in items]
        metric = choose_metric(references, [last_question(item.messages) for item in items])
        if warning := metric_warning(metric, references, "domain.metric"):
            log.warning("%s: %s", self._source.name, warning)
        return metric

    def _scorable(self, rows: Sequence[Record], side: str, metric: MatchConfig) -> list[Record]:
        """Leave out the rows whose reference the metric cannot use."""
        if metric.custom is not None:
            _try_metric(metric, rows[:TRIAL_ROWS])
        problems = {}
        for row in rows:
            reference = row.accepted_answers or row.raw_answer
            if problem := reference_problem(metric, reference, last_question(row.messages)):
                problems[row.id] = problem
        if problems:
            name, why = next(iter(problems.items()))
            text = (
                f"{metric_title(metric)} cannot score {len(problems)} of the {len(rows)} {side} "
                f"rows, such as {name!r} ({why})."
            )
            if 2 * len(problems) > len(rows):
                is_of_test = side == "test" or self._divides_test
                source = self._test if self._test and is_of_test else self._source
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
        sides = ("validation", "test") if self._divides_test else ("test",)
        if self._test and min(sizes[side] for side in sides) < MIN_ROWS:
            advice = "Add rows."
            if self._leak_note and self._is_test_unseen:
                advice = (
                    f"Add rows that {self._source.name} lacks. If the specialist was not trained "
                    "on the rows that both files have, remove them from that file."
                )
            raise ValueError(
                f"{self._test.name}: has {sum(sizes[side] for side in sides)} usable prompts, "
                f"expected at least {MIN_ROWS} for {' and for '.join(sides)}.{self._leak_note} "
                f"{advice}"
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
            f"leave {found}, and each needs at least {MIN_ROWS}.{shared}{self._leak_note} Add "
            "rows; a few hundred give useful results."
        )

    @property
    def _num_shared(self) -> int:
        """The number of the source's rows that are left out because the test file has them."""
        is_shared = (key in self._test_keys for key in self._source.keys)
        return 0 if self._trains_on_shared else sum(is_shared)

    def _add_caveats(self, num_held_out: int) -> None:
        if self.has_answers and (unanswered := self._num_unanswered):
            self._caveats.append(f"{unanswered} held-out rows have no answer and are left out.")
        if self._num_shared:
            self._caveats.append(
                f"{self._num_shared} rows are left out of training and validation because the test "
                "file has the same prompts."
            )
            if self._is_test_unseen:
                log.warning("%s", PART_SEEN)
                self._caveats.append(PART_SEEN)
        for side, rows in self._held_out.items():
            if rows.num_added > rows.size:
                log.info("Using a sample of %d of the %d %s rows.", rows.size, rows.num_added, side)
        if num_held_out < FEW_ROWS:
            self._caveats.append(
                f"There are only {num_held_out} held-out rows. One row changes the score by up to "
                f"{100 / num_held_out:.1f} points."
            )


class _FactSplit(_Split):
    """Trains on every row, and asks about some of the facts again in other words."""

    def __init__(self, source: _Input, test: _Input | None) -> None:
        super().__init__(source, test, None, has_answers=True)
        self._divides_test = test is not None
        self._trains_on_shared = True
        shared = SharedText.of(last_question(row.messages) for row in source.sample.records())
        self._trained = TrainedFacts(source.facts(), shared)
        rows = _TopRecords(4 * MAX_ROWS)
        for row in (test or source).facts():
            rows.add_at_random(row, record_key(row))
        questions = self._trained.questions(rows.records(), once=test is None)
        # The other half is left for prompts that teach a model to use its facts.
        count = len(questions) if test else max(2 * MIN_ROWS, len(questions) // 2)
        count = min(count, 2 * MAX_ROWS)
        self._asked = best_worded(questions, count, fewest=max(2 * MIN_ROWS, count // 4))
        self._knowledge = self._trained.knowledge(self._asked)

    def obstacle(self) -> str | None:
        """Return a reason not to choose this split automatically, or None."""
        if self._test:
            rows = self._test.sample.records()
            if 2 * sum(map(self._trained.states, rows)) < len(rows):
                return f"most answers of {self._test.name} are not among them"
        if min(map(len, _halves(one.row for one in self._asked).values())) < MIN_ROWS:
            return "there are too few to validate and test on"
        if not self._knowledge.is_reworded:
            return "too few can be reworded without a `paraphrased_question` field"
        return None

    def write(self, directory: Path, name: str, metric: MatchConfig | None) -> Domain:
        domain = super().write(directory, name, metric)
        caveat = describe(self._asked)
        log.warning("%s To hold out rows instead, set domain.knowledge=false.", caveat)
        return replace(domain, knowledge=self._knowledge, caveats=(caveat, *domain.caveats))

    def _default_fraction(self) -> float:
        return 0

    def _check_sizes(self, num_train: int, sets: dict[str, list[Record]]) -> None:
        if self._test is None and len(self._asked) < 2 * MIN_ROWS:
            raise ValueError(
                f"{self._source.name}: too few rows. Its {num_train} rows state {len(self._asked)} "
                f"different facts, and validation and the test need {MIN_ROWS} each. Add facts; a "
                "few hundred give useful results."
            )
        super()._check_sizes(num_train, sets)

    def _sets(self, train: Rows, name: str) -> tuple[Rows, dict[str, list[Record]]]:
        rows = [one.row for one in self._asked]
        for row in rows:
            self._longest_prompts.add(row, sum(len(turn["content"]) for turn in row.messages))
        return train, {side: self._as_items(half) for side, half in _halves(rows).items()}

    def _choose_metric(self, items: Sequence[Record]) -> MatchConfig:
        prompts = [last_question(item.messages) for item in items]
        return for_facts(super()._choose_metric(items), [one.raw_answer for one in items], prompts)


def _reject_prefill(record: Record, source: Source, key: str) -> None:
    """Raise `ValueError` if an answer needs its prefill, which the written rows do not keep."""
    begun = record.prefill.rpartition("</think>")[2].strip()
    if "<think>" in begun:  # The answer follows that thought, so it is whole.
        return
    is_ignored = key == "general" or "prefill" in getattr(source, "ignore", ())
    if begun and record.answer and begun not in record.answer and not is_ignored:
        raise ValueError(
            f"{name_of(source)}: the answer of {record.id!r} continues a prefill, but the recipes "
            "train and score whole answers. Move each prefill to the start of its answer, or add "
            f"'{key}.ignore=[prefill]' to the command if the answers are complete without it."
        )


def _detected_kind(config: DomainConfig, source: _Input) -> Kind:
    if config.knowledge or config.paraphrase:
        return "facts"
    if config.knowledge is False or config.heldout_fraction or not source.has_answers:
        return "skill"
    return kind_of(_truncated_sample(source.sample.records()))


def _fact_split(
    config: DomainConfig, kind: Kind, source: _Input, test: _Input | None
) -> _FactSplit | None:
    """Return the split for knowledge, if the settings or the rows call for it."""
    if config.knowledge or config.paraphrase:
        if not source.has_answers:
            raise ValueError(
                f"domain.knowledge: facts need answers, but only {source.num_answered} rows of "
                f"{source.name} have one. If a field holds them, add domain.source.answer=FIELD."
            )
        return _FactSplit(source, test)
    if kind == "skill":
        return None
    if kind == "unsure" and not source.paraphrase:
        log.warning("%s: %s", source.name, MAYBE_FACTS)
        return None
    split = _FactSplit(source, test)
    if obstacle := split.obstacle():
        log.warning("%s: the rows look like facts, but %s. %s", source.name, obstacle, MAYBE_FACTS)
        return None
    return split


def _truncated_sample(sample: Sequence[Record]) -> Sequence[Record]:
    """Truncate a sample of long rows, so that tokenizing it stays fast."""
    totals = accumulate(sum(len(turn["content"]) for turn in row.messages) for row in sample)
    return sample[: max(WANTED_ROWS, sum(total <= SAMPLE_CHARS for total in totals))]


def _try_metric(metric: MatchConfig, rows: Sequence[Record]) -> None:
    """Raise `ValueError` if a metric fails on a right answer, or on one that any model may give."""
    for row in rows:
        prompt = last_question(row.messages)
        reference = row.raw_answer
        score_answer(metric, reference, reference, prompt)
        try:
            for answer in ("I do not know.", reference[: len(reference) // 2]):
                score_answer(metric, answer, reference, prompt)
        except ExtensionError as error:
            raise ExtensionError(
                f"{error}\nA model's answer may be malformed or truncated, like this trial answer. "
                "Make the function return 0 for it."
            ) from error.__cause__


def _halves(records: Iterable[Record]) -> dict[str, list[Record]]:
    """Divide shuffled rows evenly into validation and test rows. A split key is never divided."""
    sets: dict[str, list[Record]] = {"test": [], "validation": []}
    sides: dict[str, str] = {}
    for record in records:
        smaller = min(sets, key=lambda side: len(sets[side]))
        sets[sides.setdefault(record_key(record).partition(TURN)[0], smaller)].append(record)
    return sets


def write_records(file: Path, records: Iterable[Record]) -> Rows:
    """Write conversations with their other columns."""
    count = 0
    with atomic_file(file) as temporary, temporary.open("w", encoding="utf-8") as stream:
        for record in records:
            row = {"id": record.id, "messages": record.conversation, **extra_columns(record)}
            row.pop("answer_fields", None)  # They are in the last message.
            row |= record.teacher_prompts
            stream.write(json.dumps(row | split_column(record, row)) + "\n")
            count += 1
    return Rows(file, count)
