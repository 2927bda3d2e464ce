"""Reads the questions and raw answers to refine from the user's files.

Every row becomes either a record or a rejection with a reason. A record with a `problem` keeps its
original answer and is not sent to any model.
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.config.refine import InputConfig
from megadistill.config.rows import Location
from megadistill.data.readers.files import BadRowError, Row, files_of, read_split
from megadistill.data.records import Record
from megadistill.data.rows.conversion import to_record
from megadistill.data.rows.unused import UnusedFields
from megadistill.data.split import SPLIT_KEY, record_key, row_key, split_column
from megadistill.inference.blocks import part_of, read_rows_of, write_rows
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments
from megadistill.migrations.settings.stored_records import current_input_row
from megadistill.prepare.refine.reasoning import has_reasoning

log = logging.getLogger(__name__)

EXCERPT = 200
TOOL_CALL = "tool_call"
REASONING = "reasoning"
"""These two are the `problem` of an answer that calls a tool, and of one with reasoning."""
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
    seen: dict[str, tuple[object, ...]] = {}
    unused = UnusedFields("input")
    rows = read_split(
        config.path,
        "train",
        all_splits=config.all_splits,
        key="input.path",
        is_lenient=config.is_lenient,
    )
    for row in islice(rows, config.limit):
        try:
            record = _to_record(row, config, len(records), unused)
            content = (record.conversation, record.tools, record.template_kwargs)
            while record.id in seen:  # A different record with the same ID gets a new ID.
                if seen[record.id] == content:
                    raise BadRowError("duplicate", "duplicates an earlier row")
                record = replace(record, id=f"{record.id}~{row.number}")
            seen[record.id] = content
            records.append(record)
        except BadRowError as error:
            if error.reason in ("unread_image", "unfilled_markup"):  # A setting resolves these.
                raise
            shown = str(row.content) if isinstance(row.content, BadRowError) else repr(row.content)
            excerpt = shown[:EXCERPT].encode("utf-8", "replace").decode()
            rejected.append(Rejection(row=row.number, reason=error.reason, excerpt=excerpt))
    unused.warn()
    _warn_of_reasoning(records, config)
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


def _warn_of_reasoning(records: Sequence[Record], config: InputConfig) -> None:
    if count := sum(record.problem == REASONING for record in records):
        log.warning(
            "input.reasoning: found %s, so the %d of %d answers that have reasoning are not "
            "refined. Set it to keep to pair refined answers with the original reasoning, or to "
            "drop to train on them without it.",
            config.reasoning,
            count,
            len(records),
        )


def _to_record(row: Row, config: InputConfig, index: int, unused: UnusedFields) -> Record:
    """Convert a row to a record. Raises `BadRowError` with the reason if it is unusable."""
    record = to_record(row, config, answered=True, unused=unused)
    questions = [turn["content"] for turn in record.messages if turn["role"] == "user"]
    if record.messages[-1]["role"] not in ("user", "tool"):
        raise BadRowError("no_question", "has no user turn or tool result before the answer")
    if not questions[-1].strip():
        raise BadRowError("empty_question", "has an empty question")
    return replace(
        record,
        index=index,
        prompt=record.messages,
        options=None,
        problem=_problem(record, config),
        split_key=record_key(record),
    )


def _problem(record: Record, config: InputConfig) -> str | None:
    """Return the reason why the record's answer must stay as it is, if there is one."""
    if record.answer_fields.get("tool_calls"):
        return TOOL_CALL
    if config.reasoning == "skip" and has_reasoning(record):
        return REASONING
    if record.prefill:  # A rewrite would not continue it.
        return "prefill"
    texts = [record.id, record.raw_answer, *(turn["content"] for turn in record.messages)]
    if sum(map(len, texts)) > config.max_characters:
        return "too_long"
    return "control_characters" if any(_CONTROL.search(text) for text in texts) else None


def model_input(record: Record) -> list[Any]:
    """Return the parts of a record that a model's result depends on, for the key of a saved row.

    Tools and template variables are listed only if there are any.
    """
    turns = [{key: v for key, v in turn.items() if key != "weight"} for turn in record.messages]
    options = [record.tools, record.template_kwargs]
    return [record.id, turns, record.raw_answer, *(options if any(options) else [])]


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
    write_rows(file, [stored_row(record) for record in records], RECORD_COLUMNS)


def load_records(file: Path) -> list[Record]:
    """Load the records that `write_records` saved."""
    return [_from_stored_row(current_input_row(row)) for row in read_rows_of(file)]


def stored_row(record: Record) -> dict[str, Any]:
    """Convert a record to a row with RECORD_COLUMNS."""
    extras = {
        "tools": record.tools,
        "answer_fields": record.answer_fields,
        "template_kwargs": record.template_kwargs,
        "prefill": record.prefill,
        **split_column(record, {"id": record.id, "messages": record.messages}),
    }
    return {
        "index": record.index,
        "id": record.id,
        "messages": json.dumps(record.messages),
        "answer": record.answer,
        "problem": record.problem,
        "extras": json.dumps({name: value for name, value in extras.items() if value}),
    }


def _from_stored_row(row: dict[str, Any]) -> Record:
    messages = tuple(json.loads(row["messages"]))
    extras = json.loads(row["extras"])
    return Record(
        index=row["index"],
        id=row["id"],
        prompt=messages,
        answer=row["answer"],
        problem=row["problem"],
        tools=tuple(extras.get("tools", ())),
        answer_fields=extras.get("answer_fields", {}),
        template_kwargs=extras.get("template_kwargs", {}),
        prefill=extras.get("prefill", ""),
        split_key=row_key({"id": row["id"], SPLIT_KEY: extras.get(SPLIT_KEY)}, messages),
    )


RECORD_COLUMNS = {
    "index": "int64",
    "id": "string",
    "messages": "string",
    "answer": "string",
    "problem": "string",
    "extras": "string",
}
"""Columns of the stored records. `messages` and `extras`, the record's other fields, are JSON."""
