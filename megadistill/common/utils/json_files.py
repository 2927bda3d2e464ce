"""Reads and writes the JSON files that processes share, with errors that name a corrupt file."""

import errno
import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from megadistill.common.utils.atomic import write_atomic

MAX_DEPTH = 100
"""Levels of nesting in a file. Libraries copy and print settings recursively."""


def parse_shallow(text: str | bytes) -> Any:
    """Parse JSON. Raises `ValueError` if it is invalid or is nested deeper than `MAX_DEPTH`."""
    with suppress(RecursionError):
        level = [content := json.loads(text)]
        for _ in range(MAX_DEPTH + 1):
            nested = [value for value in level if type(value) in (dict, list)]
            if not nested:
                return content
            level = list(chain.from_iterable(v.values() if type(v) is dict else v for v in nested))
    raise ValueError(f"it is nested deeper than the limit of {MAX_DEPTH} levels")


def read_json(file: Path) -> dict[str, Any] | None:
    """Read a JSON object, or return None if the file does not exist.

    Raises `ValueError`, naming the file, if it holds anything else.
    """
    try:
        text = file.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno != errno.ESTALE:  # ESTALE: another host replaced the file during the read.
            raise
        return None
    try:
        values = parse_shallow(text)
    except ValueError as error:
        raise ValueError(f"{file}: damaged, not valid JSON: {error}") from None
    if not isinstance(values, dict):
        raise ValueError(f"{file}: damaged, found {str(values)[:40]!r}, expected a JSON object")
    return values


def read_as[Kind](kind: type[Kind], file: Path) -> Kind | None:
    """Read a JSON file as a `kind`, or return None if the file does not exist.

    Raises `ValueError`, naming the file, if its content is invalid.
    """
    values = read_json(file)
    return None if values is None else as_kind(kind, values, file)


def as_kind[Kind](kind: type[Kind], values: dict[str, Any], file: Path) -> Kind:
    """Validate `values`, read from `file`, as the dataclass `kind`.

    Unknown keys are ignored, because another version may have written them.
    """
    try:
        value: Kind = _adapter(kind).validate_python(values)
    except ValidationError as error:
        first = error.errors()[0]
        key = ".".join(map(str, first["loc"]))
        found = str(first["input"])[:40]
        raise ValueError(f"{file}: damaged, {key}: found {found!r}: {first['msg']}") from None
    return value


def read_json_lines(file: Path) -> list[dict[str, Any]]:
    """Read the objects of a JSON Lines file, skipping truncated lines; empty if it is missing."""
    if not file.exists():
        return []
    return parse_json_lines(file.read_bytes())


def write_json_lines(file: Path, rows: Iterable[object]) -> None:
    """Atomically write one JSON value per line, without escaping non-ASCII text."""
    write_atomic(file, "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows))


def parse_json_lines(content: bytes) -> list[dict[str, Any]]:
    """Parse the objects in a piece of a JSON Lines file, skipping truncated lines."""
    rows: list[dict[str, Any]] = []
    # An editor may have added a byte order mark, which would make the first line unparsable.
    for line in content.decode("utf-8-sig", errors="replace").splitlines():
        try:
            row = json.loads(line)
        except ValueError, RecursionError:
            continue
        if isinstance(row, dict):
            rows.append(row)
    return rows


_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)
"""Cached per type, because building an adapter takes milliseconds."""
