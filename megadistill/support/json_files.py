"""JSON that processes leave in files for each other, and for later ones: read, or named as damaged."""

import errno
import json
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

Kind = TypeVar("Kind")


def read_json(file: Path) -> dict[str, Any] | None:
    """The file's values (any: it is JSON), or None while it is not there.

    Raises `ValueError` naming the file when it holds no JSON object.
    """
    try:
        text = file.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno != errno.ESTALE:  # replaced on another host while we opened it
            raise
        return None
    try:
        values: Any = json.loads(text)
    except ValueError as error:
        raise ValueError(f"{file}: damaged, found no JSON: {error}") from None
    if not isinstance(values, dict):
        raise ValueError(f"{file}: damaged, found {str(values)[:40]!r}, expected a JSON object")
    return values


def read_as(kind: type[Kind], file: Path) -> Kind | None:
    """What the file holds, or None while it is not there; raises `ValueError` as `read_json` does."""
    values = read_json(file)
    return None if values is None else as_kind(kind, values, file)


def as_kind(kind: type[Kind], values: dict[str, Any], file: Path) -> Kind:
    """A dataclass from JSON (any) of a file; what another version has written besides is left out."""
    try:
        made: Kind = _adapter(kind).validate_python(values)
    except ValidationError as error:
        first = error.errors()[0]
        key, found = ".".join(map(str, first["loc"])), str(first["input"])[:40]
        raise ValueError(f"{file}: damaged, {key}: found {found!r}: {first['msg']}") from None
    return made


def read_json_lines(file: Path) -> list[dict[str, Any]]:
    """The objects of a file with one a line (any: JSON); lines that were cut are left out."""
    if not file.exists():
        return []
    rows: list[dict[str, Any]] = []
    # An editor may have put a mark before the first line, which would be missing then.
    for line in file.read_text(encoding="utf-8-sig", errors="replace").splitlines():
        try:
            row = json.loads(line)
        except json.JSONDecodeError:
            continue
        if isinstance(row, dict):
            rows.append(row)
    return rows


_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)
"""Made once for a kind, which takes milliseconds."""
