"""Chooses the rows of a fit.

Coverage decides the result: the fitted model acts like the base model only on the kinds of prompts
that it was fitted on. Prompts are cheaper than answers, so some general rows are prompts alone.

Short answers on CPUs are budgeted by an expected length. On GPUs, and for models that reason, the
rows go into pools, which are filled by the lengths of the sampled answers.
"""

import heapq
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, cycle, islice, zip_longest
from pathlib import Path
from typing import Annotated, Self

from pydantic import Field, TypeAdapter

from megadistill.common.locate import locate
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.config.data import DataConfig, FileSource, PoolConfig, Source
from megadistill.config.fit import FitConfig, SpecialistConfig
from megadistill.data.abridging import abridged_records
from megadistill.data.examples import PROMPT_TOO_LONG, Settings, TrainingExample, read_examples
from megadistill.data.records import Record
from megadistill.data.sources import read_pool
from megadistill.data.split import stable_hash
from megadistill.data.tokens.template import template_of
from megadistill.inference.call_format import with_written_calls
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.decisions import with_decisions
from megadistill.recipes.fit.estimate import ADDED_SHARE
from megadistill.recipes.fit.pools import Pool
from megadistill.recipes.fit.rows import (
    OMITTED_IF_EMPTY,
    Packing,
    Teacher,
    TokenCounter,
    TokenRow,
    count_tokens,
    take_tokens,
)
from megadistill.recipes.fit.sizes import (
    ANSWER_TOKENS,
    WORDY_MARGIN,
    default_tokens,
    outlier_tokens,
)
from megadistill.recipes.prompts.contexts import Contexts, PairedRow
from megadistill.recipes.prompts.contexts.added_requests import (
    ADDED_EVERY,
    added_requests,
    adds_requests,
    with_added,
)
from megadistill.recipes.prompts.contexts.scopes import Scope

log = logging.getLogger(__name__)

PACKAGED_PROMPTS = "packaged:calibration_prompts"
LENGTH_SAMPLE_ROWS = {False: 12, True: 32}
LENGTH_SAMPLE_TOKENS = {False: 1152, True: 8192}
"""The number of prompts on which a model's lengths are measured, and the limit of its answers."""
SHORTEST_FILL = 1 / 16
"""A pool has enough prompts for answers that use only this fraction of their limit."""
FREE_REPEATS = 4
"""The multiple of the budget that chunks may hold without pools. A row repeats its context and any
short system prompt if it cannot share a sequence, and so small a fit needs those rows.
"""
ANSWERED_SHARE = 0.6
"""The part of the general tokens that goes to rows with answers."""
SAMPLED_FILL = 0.8
"""The expected length of a sampled general answer, as a fraction of its limit."""
SPARE_ANSWER_TOKENS = 16
"""The tokens of a spare row's answer on which a fitted model is checked."""
SYSTEM_EVERY = 4
SYSTEM_PROMPTS = 8
"""Without contexts, every fourth general prompt gets one of the most common system prompts."""
SCANT_SHARE = 0.1
"""The fraction of the token budget below which a domain's file gets a warning."""
MAX_RECORDS = 50_000
"""The size of the random sample of a file from which rows are chosen."""
MIN_ADDED = 128
"""The fewest requests that a wider scope or a changed ability adds to a specialist's rows."""
TOKENIZED_RECORDS = 16
MEASURED_RECORDS = 40
"""The rows of each domain from which the length limit of a prompt follows."""
SURVEYED_RECORDS = 200
"""The rows of each domain that a dry run tokenizes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptSurvey:
    """The usable prompts among a random sample of a domain's rows."""

    name: str
    count: int
    prompts: tuple[TokenRow, ...]
    shortened: int
    """The number of chats that lose their oldest turns."""
    dropped: Counter[str]
    """The number of rows that are left out, by reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CalibrationRows:
    """The rows for one model."""

    path: str
    rows: tuple[TokenRow, ...]
    unanswered: tuple[TokenRow, ...] = ()
    """Prompts that join `rows` once the model has answered them."""
    spare: tuple[TokenRow, ...] = ()
    """Rows on which a fitted model can be checked, to find those that it gets wrong."""
    pools: Annotated[tuple[Pool, ...], OMITTED_IF_EMPTY] = ()
    """Prompts that join the rows and the spare rows once the model has answered enough of them."""

    def with_pool(self, pool: Pool, answered: Mapping[int, TokenRow]) -> Self:
        """Add the rows and the spare rows of a pool, given its answered rows by index."""
        rows, spare = pool.divide(answered)
        return replace(self, rows=self.rows + rows, spare=self.spare + spare)


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibration:
    """The rows of a fit, in the token IDs of the first specialist."""

    teachers: tuple[CalibrationRows, ...]
    """The specialists, and then the base model."""
    tokens: int
    """The number of tokens that each model's rows were chosen to fill."""
    answer_tokens: int
    seed: int
    packing: Annotated[Packing | None, OMITTED_IF_EMPTY] = None
    """How the tokens are counted. Without it, every shared prefix counts once."""
    checked_share: Annotated[float, Field(exclude_if=lambda share: share == 1)] = 1.0
    """The spare tokens that a round checks, as a fraction of the first round's."""

    def weighted(self, general_weight: float) -> list[Teacher]:
        """Return each model's rows with their weight. The specialists share a weight of 1."""
        *specialists, _ = self.teachers
        weights = [*(1 / len(specialists) for _ in specialists), general_weight]
        return [
            Teacher(path=teacher.path, rows=teacher.rows, weight=weight)
            for teacher, weight in zip(self.teachers, weights, strict=True)
        ]

    def write(self, file: Path) -> None:
        write_atomic(file, TypeAdapter(Calibration).dump_json(self).decode())

    @staticmethod
    def read(file: Path) -> Calibration:
        calibration = read_as(Calibration, file)
        if calibration is None:
            raise ValueError(f"{file}: no such file. Delete the unfinished fit, and run it again.")
        return calibration


def choose_rows(config: FitConfig, *, in_pools: bool = False) -> Calibration:
    """Read and tokenize the rows of a fit. Raises `ValueError` if a file has no usable row."""
    chooser = _PoolChooser(config) if in_pools else _FixedChooser(config)
    domains = chooser.domains()
    contexts = Contexts(
        domain=abridged_records(_alternated(*domains)),
        scope=chooser.scope(domains),
        ignored=chooser.template.ignored,
        system_prompts=config.system_prompts,
        seed=config.seed,
    )

    def placed(place: _Placement, records: Sequence[Record]) -> _Requests:
        if not config.contexts:
            return _Requests(_as_they_are(records))
        seeds = range(config.seed + 1, config.seed + config.rounds)
        again = (row for seed in seeds for row in place(replace(contexts, seed=seed), records))
        return _Requests(place(contexts, records), again)

    for number, records in enumerate(_scoped(config, domains) if adds_requests(config) else ()):
        general = general_records(config.general, config.seed)
        count = max(len(records) // (ADDED_EVERY - 1), MIN_ADDED)
        added = added_requests(replace(contexts, domain=records), general, count)
        domains[number] = list(with_added(records, added))
    teachers = [
        chooser.domain(specialist, placed(Contexts.domain_rows, records))
        for specialist, records in zip(config.specialists, domains, strict=True)
    ]
    if config.general_weight > 0:
        records = general_records(config.general, config.seed)
        if not config.contexts:
            records = _with_system_prompts(config, records, chain(*domains))
        teachers.append(chooser.general(placed(Contexts.general_rows, records)))
    else:
        teachers.append(CalibrationRows(path=config.base, rows=()))
    return Calibration(
        teachers=tuple(teachers),
        tokens=chooser.tokens,
        answer_tokens=chooser.answer_tokens,
        seed=config.seed,
        packing=chooser.packing,
        checked_share=ADDED_SHARE if in_pools else 1.0,
    )


def choose_length_sample(config: FitConfig) -> Calibration:
    """Choose a few prompts for each model to answer, and keep their references as its rows.

    There are no prompts if `answer_tokens` is too small to show any reasoning. Raises `ValueError`
    if a file has no usable row.
    """
    gpu = config.gpus > 0
    limit = config.answer_tokens or LENGTH_SAMPLE_TOKENS[gpu]
    chooser = _Chooser(config.model_copy(update={"answer_tokens": limit}), is_length_sample=True)
    domains = chooser.domains()
    for warning in chooser.scope(domains).warnings:
        log.warning("%s", warning)
    teachers = [
        chooser.length_sample(
            specialist.path, _name(specialist.domain), records, LENGTH_SAMPLE_ROWS[gpu]
        )
        for specialist, records in zip(config.specialists, domains, strict=True)
    ]
    can_reason = limit > WORDY_MARGIN
    if config.general_weight > 0 and (can_reason or config.general):
        records = general_records(config.general, config.seed)
        base = chooser.length_sample(
            config.base, "the general prompts", records, LENGTH_SAMPLE_ROWS[gpu]
        )
        teachers.append(replace(base, rows=()))
    else:
        teachers.append(CalibrationRows(path=config.base, rows=()))
    if not can_reason:
        teachers = [replace(teacher, unanswered=()) for teacher in teachers]
    longest = max((row.prompt_length for one in teachers for row in one.unanswered), default=0)
    limit = min(chooser.answer_tokens, chooser.max_positions - longest - 1)
    return Calibration(teachers=tuple(teachers), tokens=0, answer_tokens=limit, seed=config.seed)


def survey_prompts(config: FitConfig) -> list[PromptSurvey]:
    """Tokenize a sample of each domain under the fit's length limit. Raises `ValueError`."""
    chooser = _Chooser(config)
    pairs = zip(config.specialists, chooser.domains(), strict=True)
    return [chooser.survey(_name(one.domain), rows[:SURVEYED_RECORDS]) for one, rows in pairs]


_Placement = Callable[[Contexts, Iterable[Record]], Iterator[PairedRow]]


@dataclass(frozen=True, slots=True)
class _Requests:
    """The requests of one model in their contexts, and the same ones in other contexts."""

    first: Iterable[PairedRow]
    again: Iterable[PairedRow] = ()


@dataclass(frozen=True, slots=True)
class _Example:
    """A tokenized prompt, and its answer if it has one."""

    student: TrainingExample
    teacher: TrainingExample

    @property
    def prompt(self) -> TokenRow:
        return _row(self.student.prompt_ids.tolist(), self.teacher.prompt_ids.tolist())

    def without_answer(self) -> _Example:
        return replace(self, student=replace(self.student, answered_ids=None))

    @property
    def has_answer(self) -> bool:
        return self.student.answered_ids is not None

    def parts(self, answer_tokens: int) -> tuple[TokenRow, list[int]]:
        """Return the prompt, and the start of its answer."""
        own, other = self.student, self.teacher
        if own.answered_ids is None or other.answered_ids is None:
            return self.prompt, []
        token_ids = own.answered_ids.tolist()
        start = own.spans[0].start
        row = _row(token_ids[:start], other.answered_ids[: other.spans[0].start].tolist())
        return row, token_ids[start : start + answer_tokens]

    def row(self, answer_tokens: int) -> TokenRow:
        """Return the prompt with the start of its answer."""
        prompt, answer = self.parts(answer_tokens)
        return prompt.with_answer(answer)


class _Chooser:
    """Reads and tokenizes records."""

    free_repeats = 1

    def __init__(self, config: FitConfig, *, is_length_sample: bool = False) -> None:
        first = config.specialists[0].path
        spec = read_spec(resolve_model(first))
        on_gpu = config.gpus > 0
        room = spec.max_positions // 2
        self._needed_tokens = default_tokens(spec)
        self.tokens = config.tokens or self._needed_tokens
        self.answer_tokens = min(config.answer_tokens or ANSWER_TOKENS[on_gpu], room - 1)
        self.packing = Packing.of(spec, self.free_repeats)
        self._config = config
        self.template = template_of(load_tokenizer(first))
        reserved = self.answer_tokens
        if is_length_sample:  # Its generous limit must not exclude rows that the fit can read.
            reserved = min(reserved, ANSWER_TOKENS[on_gpu])
        self.max_positions = spec.max_positions
        self._prompt_room = max(room, spec.max_positions - reserved - 1)
        data = DataConfig(
            pools={},
            max_prompt_tokens=min(config.max_prompt_tokens or self._prompt_room, self._prompt_room),
            enable_thinking=config.enable_thinking,
            keep_thinking=False,  # The models are compared in the mode in which they are served.
            date=config.date,
        )
        self._settings = Settings(data=data, turns="last", needs_answers=False, max_answered=2**20)

    def domains(self) -> list[list[Record]]:
        """Read a sample of each specialist's records, and adapt the length limit to them."""
        config = self._config
        domains = [
            sample_records(specialist.domain, f"specialists[{number}].domain", config.seed)
            for number, specialist in enumerate(config.specialists)
        ]
        tokenizer = self.template.tokenizer
        domains = [[with_written_calls(one, tokenizer) for one in records] for records in domains]
        if config.max_prompt_tokens is None:
            limit = outlier_tokens(max(map(self._long_prompt, domains)), gpu=config.gpus > 0)
            update = {"max_prompt_tokens": min(limit, self._prompt_room)}
            data = self._settings.data.model_copy(update=update)
            self._settings = replace(self._settings, data=data)
        return domains

    def _long_prompt(self, records: Sequence[Record]) -> int:
        """Estimate the 95th percentile of the prompts' lengths."""
        settings = replace(self._settings, max_answered=None)
        outcomes = read_examples(records[:MEASURED_RECORDS], self.template, settings)
        lengths = sorted(len(one.prompt_ids) for outcome in outcomes for one in outcome.examples)
        return lengths[math.ceil(0.95 * len(lengths)) - 1] if lengths else 0

    def scope(self, domains: list[list[Record]]) -> Scope:
        """Find the scope, given each specialist's records. Raises `ValueError`."""
        records = _alternated(*_scoped(self._config, domains))
        return Scope.of(self._config.intent, records, [self.template])

    def length_sample(
        self, path: str, name: str, records: Sequence[Record], count: int
    ) -> CalibrationRows:
        """Take the first `count` prompts, and their references."""
        dropped: Counter[str] = Counter()
        examples = list(islice(self._examples(_as_they_are(records), dropped, count), count))
        if not examples:
            _report_dropped(name, dropped, has_rows=False)
        return CalibrationRows(
            path=path,
            rows=tuple(one.row(self.answer_tokens) for one in examples if one.has_answer),
            unanswered=tuple(one.prompt for one in examples),
        )

    def survey(self, name: str, records: Sequence[Record]) -> PromptSurvey:
        """Tokenize the prompts without contexts, and count those that are not read in full."""
        outcomes = list(read_examples(records, self.template, self._settings))
        examples = (one for outcome in outcomes for one in outcome.examples)
        return PromptSurvey(
            name=name,
            count=len(records),
            prompts=tuple(TokenRow.of(one.prompt_ids.tolist()) for one in examples),
            shortened=sum(one.is_shortened for one in outcomes),
            dropped=Counter(self._reworded(why) for one in outcomes for why in one.dropped),
        )

    def _reworded(self, reason: str) -> str:
        """Give the reason for leaving out a row in terms of a fit's settings."""
        if reason != PROMPT_TOO_LONG:
            return reason
        limit = self._settings.data.max_prompt_tokens
        cause = "max_prompt_tokens" if limit < self._prompt_room else "the model's context"
        return f"the prompt is longer than the {limit:,} tokens that {cause} allows"

    def _examples(
        self, rows: Iterable[PairedRow], dropped: Counter[str], batch: int = TOKENIZED_RECORDS
    ) -> Iterator[_Example]:
        read = partial(read_examples, template=self.template, settings=self._settings)
        remaining = iter(rows)
        while some := list(islice(remaining, batch)):
            students = list(read(row.student for row in some))
            teachers = list(read(row.teacher for row in some))
            for student, teacher in zip(students, teachers, strict=True):
                dropped.update(map(self._reworded, teacher.dropped))
                # A row that is unusable only in its context, such as a long one, goes without it.
                yield from map(
                    _Example, student.examples or teacher.examples, teacher.examples, strict=False
                )

    def _check_domain(
        self, name: str, rows: Sequence[TokenRow], sampled_tokens: float, wanted: int
    ) -> None:
        """Warn if a domain's rows, with their `sampled_tokens`, have few of the `wanted` tokens."""
        counter = count_tokens(rows, self.packing)
        tokens = counter.distinct + sampled_tokens
        # The solver sees no shortage, because it counts the general tokens too.
        is_full = counter.total + sampled_tokens >= self.tokens
        if is_full and tokens < min(wanted, counter.total / 2):
            log.warning(
                "%s: this model computes the prefix that the rows share, such as a system prompt, "
                "again for each row. Only about %d of the %d calibration tokens are new, so the "
                "fit may lose the domain. Shorten the prefix, or raise `tokens`.",
                name,
                tokens,
                self.tokens,
            )
        elif tokens < SCANT_SHARE * wanted:
            log.warning(
                "%s: its %d usable row(s) fill only about %d of the %d calibration tokens, so the "
                "fit may lose the domain on other prompts. Add rows, with or without answers.",
                name,
                len(rows),
                tokens,
                wanted,
            )


class _PoolChooser(_Chooser):
    """Puts more rows into pools than the budget needs, unless their answers are short."""

    def domain(self, specialist: SpecialistConfig, requests: _Requests) -> CalibrationRows:
        """Make the pool of a domain, and divide it if it needs no answers."""
        name = _name(specialist.domain)
        first, again = self._candidates(name, requests, samples=specialist.sample_answers)
        pool = self._pool(first, again)
        sampled = sum(not one.has_answer for one in first)
        rows = pool.rows[: pool.num_first]
        wanted = min(self.tokens, self._needed_tokens)
        self._check_domain(name, rows, sampled * self.answer_tokens / 4, wanted)
        return _with_pool(CalibrationRows(path=specialist.path, rows=()), pool)

    def general(self, requests: _Requests) -> CalibrationRows:
        """Make the pool of the general rows."""
        first, again = self._candidates("the general prompts", requests)
        pool = self._pool(first, again, 1 - ANSWERED_SHARE)
        return _with_pool(CalibrationRows(path=self._config.base, rows=()), pool)

    @property
    def _spare_share(self) -> float:
        return (self._config.rounds - 1) * ADDED_SHARE

    def _candidates(
        self, name: str, requests: _Requests, *, samples: bool = False
    ) -> tuple[list[_Example], list[_Example]]:
        """Take enough rows for all rounds. If they run out, spare ones get other contexts."""
        dropped: Counter[str] = Counter()
        counter = TokenCounter(self.packing)
        first: list[_Example] = []
        again: list[_Example] = []
        sampled_tokens = 0.0
        for example in self._examples(requests.first, dropped):
            first.append(example.without_answer() if samples else example)
            counter.add(first[-1].row(self.answer_tokens))
            if not first[-1].has_answer:
                sampled_tokens += SHORTEST_FILL * self.answer_tokens
            is_full = counter.total + sampled_tokens >= (1 + self._spare_share) * self.tokens
            if is_full and counter.total >= (1 - ANSWERED_SHARE) * self.tokens:
                break  # There are also enough tokens for the prompts without answers.
        else:
            used = {one.student.prompt_ids.tobytes() for one in first}
            others = self._examples(requests.again, Counter())
            new = (one for one in others if one.student.prompt_ids.tobytes() not in used)
            again = list(islice(new, math.ceil(self._spare_share * len(first))))
        _report_dropped(name, dropped, has_rows=bool(first))
        return first, [one.without_answer() if samples else one for one in again]

    def _pool(
        self, first: Sequence[_Example], again: Sequence[_Example], prompt_share: float = 0.0
    ) -> Pool:
        examples = [*first, *again]
        parts = (example.parts(self.answer_tokens) for example in examples)
        tokenizer = self.template.tokenizer
        rows = [with_decisions(tokenizer, row, answer) if answer else row for row, answer in parts]
        return Pool(
            rows=tuple(rows),
            unanswered=tuple(n for n, one in enumerate(examples) if not one.has_answer),
            shared=tuple(map(TokenCounter().add, rows)),
            num_first=len(first),
            tokens=self.tokens,
            prompt_tokens=round(prompt_share * self.tokens),
            spare_tokens=round(self._spare_share * self.tokens),
            packing=self.packing,
        )


class _FixedChooser(_Chooser):
    """Divides rows by the token budget, with an expected length for each missing answer."""

    free_repeats = FREE_REPEATS

    def domain(self, specialist: SpecialistConfig, requests: _Requests) -> CalibrationRows:
        """Fill the budget with rows of a domain."""
        dropped: Counter[str] = Counter()
        examples = self._examples(requests.first, dropped)
        if specialist.sample_answers:
            examples = (one.without_answer() for one in examples)
        # The specialist's answers may be single labels, unless they begin with a thought.
        expected = self.answer_tokens // (2 if specialist.sample_answers else 4)
        rows, unanswered = self._with_answers(examples, self.tokens, expected)
        name = _name(specialist.domain)
        _report_dropped(name, dropped, has_rows=bool(rows or unanswered))
        self._check_domain(name, rows + unanswered, expected * len(unanswered), self.tokens)
        return CalibrationRows(
            path=specialist.path, rows=rows, unanswered=unanswered, spare=self._spare(examples)
        )

    def general(self, requests: _Requests) -> CalibrationRows:
        """Fill the budget with general rows: some with answers, and more without."""
        dropped: Counter[str] = Counter()
        examples = self._examples(requests.first, dropped)
        answered_tokens = round(ANSWERED_SHARE * self.tokens)
        expected = round(SAMPLED_FILL * self.answer_tokens)
        rows, unanswered = self._with_answers(examples, answered_tokens, expected)
        prompts = (example.prompt for example in examples)
        rows += take_tokens(prompts, self.tokens - answered_tokens, packing=self.packing)
        spare = self._spare(examples)
        _report_dropped("the general prompts", dropped, has_rows=bool(rows or unanswered))
        return CalibrationRows(
            path=self._config.base, rows=rows, unanswered=unanswered, spare=spare
        )

    def _with_answers(
        self, examples: Iterator[_Example], budget: int, sampled_tokens: int
    ) -> tuple[tuple[TokenRow, ...], tuple[TokenRow, ...]]:
        """Take rows up to `budget`. Return those with an answer, and those that need one."""
        rows: list[TokenRow] = []
        unanswered: list[TokenRow] = []
        counter = TokenCounter(self.packing)
        for example in examples:
            row = example.row(self.answer_tokens)
            (rows if example.has_answer else unanswered).append(row)
            counter.add(row)
            if counter.total + sampled_tokens * len(unanswered) >= budget:
                break
        return tuple(rows), tuple(unanswered)

    def _spare(self, examples: Iterator[_Example]) -> tuple[TokenRow, ...]:
        rows = (example.row(SPARE_ANSWER_TOKENS) for example in examples)
        return take_tokens(rows, (self._config.rounds - 1) * self.tokens, packing=self.packing)


def _scoped(config: FitConfig, domains: list[list[Record]]) -> list[list[Record]]:
    """Select the first specialist's records, or those of all if system prompts tell them apart."""
    return domains if config.scope == "system_prompt" else domains[:1]


def _with_pool(teacher: CalibrationRows, pool: Pool) -> CalibrationRows:
    if pool.unanswered:
        return replace(teacher, pools=(*teacher.pools, pool))
    return teacher.with_pool(pool, {})


def _name(source: Source) -> str:
    return source.location.name if source.location else f"the {source.kind} source"


def _as_they_are(records: Iterable[Record]) -> Iterator[PairedRow]:
    return (PairedRow(record, record) for record in records)


def _report_dropped(name: str, dropped: Counter[str], *, has_rows: bool) -> None:
    reasons = "; ".join(f"{count} because {why}" for why, count in dropped.items())
    if not has_rows:
        raise ValueError(f"{name}: found no usable rows. Left out: {reasons or 'none'}.")
    if dropped:
        log.warning("%s: some rows are left out of the fit: %s.", name, reasons)


def _row(prompt_ids: list[int], teacher_ids: list[int]) -> TokenRow:
    row = TokenRow.of(prompt_ids)
    return row if teacher_ids == prompt_ids else replace(row, teacher_prompt=tuple(teacher_ids))


def sample_records(source: Source, key: str, seed: int, count: int = MAX_RECORDS) -> list[Record]:
    """Read a random sample of a source, in random order."""
    records = read_pool(PoolConfig(sources=[source]), key, reads_images=False)
    return heapq.nsmallest(count, records, key=lambda r: stable_hash(f"fit/{seed}/{r.id}"))


def general_records(own: Source | None, seed: int) -> list[Record]:
    """Alternate the user's general prompts with the packaged ones, both in random order."""
    packaged = FileSource(path=str(locate("data", PACKAGED_PROMPTS)), ignore=("kind",))
    records = [] if own is None else sample_records(own, "general", seed)
    return _alternated(records, sample_records(packaged, "packaged", seed))


def _alternated(*sets: Sequence[Record]) -> list[Record]:
    return [record for group in zip_longest(*sets) for record in group if record is not None]


def _with_system_prompts(
    config: FitConfig, general: Sequence[Record], domain: Iterable[Record]
) -> list[Record]:
    records = list(general)
    firsts = (record.messages[0] for record in domain)
    common = Counter(turn["content"] for turn in firsts if turn["role"] == "system")
    systems = [*config.system_prompts, *(text for text, _ in common.most_common(SYSTEM_PROMPTS))]
    plain = (n for n, record in enumerate(records) if record.messages[0]["role"] != "system")
    for number, text in zip(islice(plain, 0, None, SYSTEM_EVERY), cycle(systems), strict=False):
        system = {"role": "system", "content": text}
        records[number] = replace(records[number], prompt=(system, *records[number].messages))
    return records
