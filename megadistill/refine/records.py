"""Reads the questions and raw answers to refine from the user's files.

Every row becomes either a record or a rejection with a reason. A record with a `problem` keeps its
original answer and is not sent to any model.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.config.refine import InputConfig
from megadistill.config.rows import Location
from megadistill.data.files import BadRowError, Row, files_of, read_all
from megadistill.data.formats import to_record
from megadistill.data.records import Record
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments
from megadistill.refine.blocks import part_of, read_rows_of, write_rows

EXCERPT = 200
MULTIPLE_CHOICE_KEYS = {"options", "letters_from", "open_ended"}
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rejection:
    """An input row that could not be converted to a record."""

    row: int
    """1-based row number."""
    reason: str
    excerpt: str


def input_files(config: InputConfig) -> list[Path]:
    """Return the files that `input.path` selects. Raises `ValueError` if there are none."""
    return files_of(Location("data", config.path), key="input.path")


def read_settings(config: InputConfig) -> dict[str, Any]:
    """Return the input settings that affect the records, as JSON-serializable values."""
    unused = set() if config.format in ("choices", "medmcqa") else MULTIPLE_CHOICE_KEYS
    return config.model_dump(mode="json", exclude=unused)


def read_records(config: InputConfig) -> tuple[list[Record], list[Rejection]]:
    """Read the input and return its records and its rejected rows."""
    records: list[Record] = []
    rejected: list[Rejection] = []
    seen: dict[str, tuple[str, str | None]] = {}
    for row in islice(read_all(input_files(config)), config.limit):
        try:
            record = _to_record(row, config, len(records))
            content = (record.question, record.answer)
            while record.id in seen:  # A different record with the same ID gets a new ID.
                if seen[record.id] == content:
                    raise BadRowError("duplicate", "duplicates an earlier row")
                record = replace(record, id=f"{record.id}~{row.number}")
            seen[record.id] = content
            records.append(record)
        except BadRowError as error:
            shown = str(row.content) if isinstance(row.content, BadRowError) else repr(row.content)
            excerpt = shown[:EXCERPT].encode("utf-8", "replace").decode()
            rejected.append(Rejection(row=row.number, reason=error.reason, excerpt=excerpt))
    if not records:
        examples = {row.reason: row for row in reversed(rejected)}  # First row for each reason.
        details = "".join(
            f"; {count} {reason}, such as row {examples[reason].row}: {examples[reason].excerpt}"
            for reason, count in Counter(row.reason for row in rejected).most_common()
        )
        raise ValueError(
            f"input.path: {config.path} has no usable record among {len(rejected)} rows{details}"
        )
    return records, rejected


def _to_record(row: Row, config: InputConfig, index: int) -> Record:
    """Convert a row to a record. Raises `BadRowError` with the reason if it is unusable."""
    record = to_record(row, config, answered=True)
    if record.messages[-1]["role"] != "user":
        raise BadRowError("no_question", "has no user turn before the answer")
    if not record.messages[-1]["content"].strip():
        raise BadRowError("empty_question", "has an empty question")
    texts = [record.id, record.raw_answer, *(turn["content"] for turn in record.messages)]
    problem = None
    if sum(map(len, texts)) > config.max_characters:
        problem = "too_long"
    elif any(_CONTROL.search(text) for text in texts):
        problem = "control_characters"
    return replace(record, index=index, prompt=record.messages, options=None, problem=problem)


class PartArguments(ShardArguments):
    """Arguments of a shard that processes slice `part` of `of` and saves `block` rows at a time."""

    records: KnownFile
    part: int
    of: int
    block: int
    gpu: Runtime[bool]

    def read(self) -> list[Record]:
        return list(part_of(load_records(self.records.path), self.part, self.of))


def write_records(file: Path, records: Iterable[Record]) -> None:
    """Write the records to a Parquet file atomically."""
    rows = [
        {name: getattr(record, name) for name in RECORD_COLUMNS}
        | {"messages": json.dumps(record.messages)}
        for record in records
    ]
    write_rows(file, rows, RECORD_COLUMNS)


def load_records(file: Path) -> list[Record]:
    """Load the records that `write_records` saved."""
    return [
        Record(**row, prompt=tuple(json.loads(messages)))
        for row in read_rows_of(file)
        for messages in [row.pop("messages")]
    ]


RECORD_COLUMNS = {
    "index": "int64",
    "id": "string",
    "messages": "string",
    "answer": "string",
    "problem": "string",
}
