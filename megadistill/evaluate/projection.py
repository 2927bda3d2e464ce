"""Reading selected fields of data files without decoding the others.

More than 99% of LiveCodeBench's bytes are hidden tests, which only scoring needs.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from megadistill.data.readers.columnar import read_parquet
from megadistill.data.readers.files import BadRowError, Longest, Row, read_rows, stems_of
from megadistill.data.readers.limits import check_value
from megadistill.data.readers.literals import parse_json

BUFFER_BYTES = 1 << 20
_RAW_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])
"""Splits a JSON object into views of its undecoded values."""
_Contents = Iterator[tuple[int, dict[str, Any]]]
"""Row number (from 1) and field values."""


def read_fields(files: Sequence[Path], fields: Collection[str], longest: Longest) -> Iterator[Row]:
    """Read rows as `read_all` does, except that values outside `fields` are None."""
    for file, stem in zip(files, stems_of(files), strict=True):
        yield from _read_file(file, stem, fields, longest)


def _read_file(file: Path, stem: str, fields: Collection[str], longest: Longest) -> Iterator[Row]:
    """Read plain JSONL and Parquet on a fast path, and fall back to the general reader."""
    last = 0
    if file.suffix in (".jsonl", ".parquet"):
        is_parquet = file.suffix == ".parquet"
        contents = (_parquet if is_parquet else _json_lines)(file, fields, longest)
        try:
            for last, content in contents:
                check_value(content, longest)
                yield Row(source=str(file), stem=stem, number=last, content=content)
        except ValueError, OSError, RecursionError, msgspec.DecodeError, pa.ArrowException:
            pass  # The general reader accepts more encodings and reports the invalid row.
        else:
            return
    for row in read_rows(file, longest, stem=stem):
        if row.number > last:
            values = {name: value if name in fields else None for name, value in row.values.items()}
            yield replace(row, content=values)


def _json_lines(file: Path, fields: Collection[str], longest: Longest) -> _Contents:
    with file.open("rb", buffering=BUFFER_BYTES) as stream:
        number = 0
        while line := stream.readline(longest.size + 1):
            number += 1
            if len(line) > longest.size:
                raise ValueError(f"row {number} is longer than {longest}")
            if not line.isspace():
                yield number, _selected_values(line, fields)


def _selected_values(line: bytes, fields: Collection[str]) -> dict[str, Any]:
    return {
        name: parse_json(str(raw, "utf-8")) if name in fields else None
        for name, raw in _RAW_FIELDS.decode(line).items()
    }


def _parquet(file: Path, fields: Collection[str], longest: Longest) -> _Contents:
    absent = dict.fromkeys(pq.read_schema(file).names)
    for number, values in read_parquet(file, longest, None, fields):
        if isinstance(values, BadRowError):
            raise values
        yield number, absent | values
