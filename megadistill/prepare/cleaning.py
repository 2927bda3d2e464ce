"""Drops and counts unusable, excluded, duplicated and benchmark-contaminated records."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from megadistill.config import PrepareConfig
from megadistill.config.prepare import MixtureConfig, PartConfig, RowFilterConfig
from megadistill.config.rows import RowConfig
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows.conversion import to_record
from megadistill.data.rows.unused import UnusedFields
from megadistill.data.sources import unique_id
from megadistill.data.split import is_heldout, record_key
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.prepare.filters import check_prompt, exclusion_of
from megadistill.prepare.overlap import BenchmarkItems, NearDuplicates
from megadistill.prepare.texts import exact_parts, prompt_text

Measure = Callable[[Record], int]
"""A function that returns the length of a record's prompt, in tokens or words."""
MASKED = "every answer is masked or labeled as bad"


@dataclass(slots=True)
class PartCount:
    """Row counts and prompt lengths for one part of a dataset."""

    read: int = 0
    kept: int = 0
    heldout: int = 0
    unusable: Counter[str] = field(default_factory=Counter)
    """Number of unusable rows, by reason."""
    excluded: Counter[str] = field(default_factory=Counter)
    """Number of excluded rows, by the condition that removed them."""
    duplicates: int = 0
    contaminated: Counter[str] = field(default_factory=Counter)
    lengths: list[int] = field(default_factory=list)
    added_files: list[Path] = field(default_factory=list)
    """Files read beyond the source's `shards`, because those had too few usable rows."""

    def quantiles(self) -> dict[str, int]:
        """Return the minimum, median, 90th and 99th percentile, and maximum prompt length."""
        if not self.lengths:
            return {}
        points = {"least": 0.0, "median": 0.5, "p90": 0.9, "p99": 0.99, "most": 1.0}
        return {
            name: int(np.quantile(self.lengths, quantile, method="inverted_cdf"))
            for name, quantile in points.items()
        }


def describe_dropped(counts: Iterable[PartCount]) -> str:
    """Format the number of dropped rows by reason, in parentheses. Empty if none were dropped."""
    dropped: Counter[str] = Counter()
    for count in counts:
        dropped += count.unusable + count.excluded
        dropped += Counter({f"in {name}": rows for name, rows in count.contaminated.items()})
        dropped += Counter({"near duplicates": count.duplicates})
    reasons = ", ".join(f"{reason}: {rows}" for reason, rows in dropped.most_common())
    return f" (dropped {reasons})" if reasons else ""


class Cleaner:
    """Filters records one at a time, and keeps statistics for each part."""

    def __init__(
        self, config: PrepareConfig, benchmarks: BenchmarkItems | None, measure: Measure
    ) -> None:
        self.counts: defaultdict[str, PartCount] = defaultdict(PartCount)
        self._config = config
        self.benchmarks = benchmarks
        self._measure = measure
        self._ids: Counter[str] = Counter()
        self._unused: dict[str, UnusedFields] = {}
        dedup = config.duplicates
        self._duplicates = NearDuplicates(dedup.n, dedup.threshold) if dedup else None

    def read(
        self,
        row: Row,
        fields: RowConfig,
        part: str,
        *,
        answered: bool = False,
        prompt_only: bool = False,
        conditions: RowFilterConfig | None = None,
    ) -> Record | None:
        """Return the row as a record, or None if it is excluded or unusable.

        Raises `ValueError` when more rows are unusable than the configuration allows.
        """
        count = self.counts[part]
        count.read += 1
        try:
            if conditions is not None and (condition := exclusion_of(row, conditions)):
                count.excluded[condition] += 1
                return None
            unused = self._unused_fields(part, conditions)
            record = read_record(
                row, fields, part, answered=answered, prompt_only=prompt_only, unused=unused
            )
            if isinstance(conditions, PartConfig) and conditions.until_tool_call:
                record = _until_tool_call(record, prompt_only=prompt_only)
                check_prompt(record, row.place)
        except BadRowError as error:
            if error.reason == "masked":  # The row is well formed, and says not to train on it.
                count.excluded[MASKED] += 1
                return None
            if not self._count_unusable(part, error.reason):
                limit = self._config.unusable
                why = f"{error.why}. This exceeds the limit on unusable rows (`unusable: {limit}`)"
                why += describe_dropped(self.counts.values()) if limit else ""
                raise BadRowError(error.reason, why, row.place) from None
            return None
        return replace(record, id=unique_id(record.id, self._ids))

    def is_new(self, record: Record) -> bool:
        """Return False, and count the record, if it is a near duplicate or is in a benchmark."""
        count = self.counts[record.part]
        if self.benchmarks is not None and (name := self.benchmarks.found_in(prompt_text(record))):
            count.contaminated[name] += 1
            return False
        compared = (record.bare_text, exact_parts(record), record.answer or "")
        if self._duplicates is not None and not self._duplicates.is_new(*compared):
            count.duplicates += 1
            return False
        return True

    def takes(self, record: Record) -> bool:
        """Keep the record if its chat can be tokenized, and count it either way.

        Raises `ValueError` if it cannot be tokenized and the limit on unusable rows is exceeded.
        """
        count = self.counts[record.part]
        recipe = self._config.recipe
        # Training applies the medical template to questions, but uses messages as they are.
        is_question = isinstance(recipe, MixtureConfig) and recipe.prompts == "question"
        turns = record.medical_messages if is_question else record.messages
        try:
            length = self._measure(replace(record, prompt=turns))
        except UnreadableTextError as error:
            if not self._count_unusable(record.part, "unreadable"):
                raise ValueError(f"record {record.id!r}: {error}") from None
            return False
        count.kept += 1
        count.heldout += is_heldout(record_key(record), self._config.heldout_fraction)
        count.lengths.append(length)
        return True

    def warn_of_unused_fields(self) -> None:
        """Log one warning per source whose rows have content that no record holds."""
        for unused in self._unused.values():
            unused.warn()

    def _unused_fields(self, part: str, conditions: RowFilterConfig | None) -> UnusedFields:
        is_mixture = isinstance(self._config.recipe, MixtureConfig)
        key = f"recipe.parts.{part}.row" if is_mixture else "recipe"
        if key not in self._unused:
            known = [*conditions.where, *conditions.exclude] if conditions else []
            self._unused[key] = UnusedFields(key, known)
        return self._unused[key]

    def _count_unusable(self, part: str, reason: str) -> bool:
        """Count an unusable record, and return whether the total is still within the limit."""
        self.counts[part].unusable[reason] += 1
        return sum(c.unusable.total() for c in self.counts.values()) <= self._config.unusable


def read_record(
    row: Row,
    fields: RowConfig,
    part: str,
    *,
    answered: bool,
    prompt_only: bool = False,
    unused: UnusedFields | None = None,
) -> Record:
    """Convert a row to a record, dropping an empty system message.

    Raises `BadRowError` if the row is unusable or its prompt is only a placeholder.
    """
    record = to_record(
        row, fields, part=part, answered=answered, prompt_only=prompt_only, unused=unused
    )
    check_prompt(record, row.place)
    turns = record.messages
    if turns[0]["role"] == "system" and not turns[0]["content"].strip():
        return replace(record, prompt=turns[1:])
    return record


def _until_tool_call(record: Record, *, prompt_only: bool) -> Record:
    turns = record.conversation
    calls = [index for index in trainable_turns(turns) if turns[index].get("tool_calls")]
    if not calls:
        return record
    if prompt_only:
        return replace(record, prompt=turns[: calls[0]])
    return replace(record.at_turn(calls[0]), id=record.id)
