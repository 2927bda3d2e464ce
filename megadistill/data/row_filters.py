"""Selects the rows of a source that match its `where`."""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any

from megadistill.data.readers.files import Row
from megadistill.data.rows.field_names import filter_values

_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]{1,3})?")
"""A number in JSON notation, unlike an ID such as `007`."""


def matching_rows(
    rows: Iterable[Row],
    read_again: Callable[[], Iterable[Row]],
    where: Mapping[str, str],
    origin: str,
) -> Iterator[Row]:
    """Yield the rows that match `where`. If none does, raise `ValueError` with the values seen.

    Values are compared as text, in which 1.0 is 1. Only if that selects nothing does 0.5 also match
    0.50, because 1.1 and 1.10 may be two versions.
    """
    where = {field: _as_text(value) for field, value in where.items()}
    wanted = _with_numbers(where)
    seen: dict[str, set[str]] = {field: set() for field in where}
    has_match = False
    is_respelled = False
    for row in rows:
        values = _texts(row, where)
        if values == where:
            has_match = True
            yield row
        elif _with_numbers(values) == wanted:
            is_respelled = True
        elif not has_match:
            for field, value in values.items():
                seen[field].add(value)
    if is_respelled and not has_match:
        yield from (row for row in read_again() if _with_numbers(_texts(row, where)) == wanted)
    elif not has_match:
        examples = "; ".join(
            f"{name}: {sorted(values)[:10] or 'none'}" for name, values in seen.items()
        )
        raise ValueError(f"{origin}: where: no row has {dict(where)}; found {examples}")


def _texts(row: Row, where: Mapping[str, str]) -> dict[str, str]:
    found = filter_values(row, where)
    return {field: _as_text(found[field]) for field in where if field in found}


def _as_text(value: Any) -> str:
    """Format a field's value as it is written in `where`: true, 3, or the string itself."""
    text = value if isinstance(value, str) else json.dumps(value, default=str)
    return re.sub(r"\.0+$", "", text) if _NUMBER.fullmatch(text) else text


def _with_numbers(texts: Mapping[str, str]) -> dict[str, str | Decimal]:
    return {key: Decimal(text) if _NUMBER.fullmatch(text) else text for key, text in texts.items()}
