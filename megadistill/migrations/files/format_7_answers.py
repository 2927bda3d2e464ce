"""Reopens the rows of an evaluation in format 7 or older whose replies were misread.

An answer is kept and scored again, unless it never arrived. All other rows keep their keys, so no
other request is repeated.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from megadistill.common.utils.atomic import atomic_file
from megadistill.data.tokens.thoughts import (
    BARE_CHANNEL,
    has_plain_markers,
    split_thought,
    without_leftover_tokens,
)

Row = dict[str, Any]

KEY = "key"
"""The column by which a saved row is reused. It is null in a row that has failed."""
_UNKNOWN_THOUGHT = re.compile(r"<unused9[45]>|<\|im_start\|>think|<\|content_thinking\|>")
_DOUBLED_NAME = re.compile(
    r'\A(?=\[\[).*\["([^"]+)", "(?:(?:[^"\\]|\\.)*?(?:\\n|\]))?[ *]*\1\**[:\uff1a]'
)
"""Matches a stored CoSER scene in which a turn has its speaker's name."""


def reopen_misread_answers(root: Path) -> None:
    """Mark such rows as failed, so that the evaluation retries them."""
    _update(root / "stages" / "generate", _answer)
    _update(root / "stages" / "score", _score)


def _update(stage: Path, update: Callable[[Row], Row]) -> None:
    for file in sorted(stage.glob("shards/*/output/*.parquet")):
        schema = pq.read_schema(file)
        if KEY not in schema.names or "tools" in schema.names:
            continue  # Only episodes have `tools`, and their environment has scored them.
        rows = pq.read_table(file).to_pylist()
        if (updated := list(map(update, rows))) == rows:
            continue
        table = pa.Table.from_pylist(updated, schema)
        if file.name == "scores.parquet":  # A shard that retries deletes this file first.
            _write(file.with_name("kept.parquet"), table)
        if any(row[KEY] is None for row in updated):
            (file.parent / "failed").touch()
        _write(file, table)


def _write(file: Path, table: pa.Table) -> None:
    with atomic_file(file) as temporary:
        pq.write_table(table, temporary)


def _answer(row: Row) -> Row:
    is_from_server = row["num_tokens"] is None
    written = without_leftover_tokens(row["written"]) if is_from_server else row["written"]
    is_empty = is_from_server and row["finish_reason"] == "stop" and not written.strip()
    is_bare = written.rstrip().startswith(BARE_CHANNEL)
    lacks_markers = is_bare and not split_thought(written).is_thinking
    return row | {"written": written, KEY: None if is_empty or lacks_markers else row[KEY]}


def _score(row: Row) -> Row:
    written = row["written"]
    has_thought = _UNKNOWN_THOUGHT.search(written) or has_plain_markers(written)
    is_misread = has_thought or _DOUBLED_NAME.match(written) or _answer(row) != row
    return row | {KEY: None} if is_misread else row
