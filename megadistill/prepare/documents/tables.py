"""Turns a table into pieces, with one fact for each cell."""

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise

from megadistill.prepare.documents.pieces import Fact, Piece, fitting

MAX_KEY_COLUMNS = 3
MAX_KEY_BYTES = 200
"""A longer cell is a fact of its own, and does not identify its row."""
VALUE = re.compile(r"\W?(?!(?:19|20)\d\d\b)\d")
"""A number other than a year, which is unlikely to name a column."""
_LIST_NAME = re.compile(r"(?i)dos?|pros|advantages|(?:.* )?(?:allowed|covered|included|permitted)")
"""The first header of a table whose two columns are separate lists."""


def table_pieces(table: Sequence[Sequence[str]], limit: int) -> Iterator[Piece]:
    """Yield a piece for each row, or several if the row is longer than `limit` bytes."""
    names, *rows = [[re.sub(r"\A\*\*([^*]+)\*\*\Z", r"\1", cell) for cell in row] for row in table]
    if not any(names) and len(names) > 2 and len(rows) > 1:  # Converters add an empty header.
        names = rows.pop(0)
    is_pair = len(names) == 2 and (names[0].endswith(":") or VALUE.match(names[1]))
    if is_pair or not rows or max(len(name.encode()) for name in names) > limit:
        rows.insert(0, names)
        names = [""] * len(names)
    for above, row in pairwise(rows):
        if not row[0] and len(row) > 2 and all(row[1:]):  # Markdown cannot merge cells.
            row[0] = above[0]
    header = _line(names) + _line(["-"] * len(names)) if any(names) else ""
    num_keys = 0 if len(names) == 2 and _LIST_NAME.fullmatch(names[0]) else _key_columns(rows)
    has_header = False
    for row in rows:
        facts = list(_facts(names, row, num_keys, limit))
        if len(_line(row).encode()) > limit or len(header.encode()) > limit:
            yield from (Piece(f"\n{fact}\n", [fact]) for fact in facts)
            has_header = False
        elif has_header:
            yield Piece(_line(row), facts, header)
        else:
            yield Piece(header + _line(row), facts)
            has_header = True


def _line(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |\n"


def _key_columns(rows: Sequence[Sequence[str]]) -> int:
    """Count the leading columns that tell the rows apart. Serial numbers alone do not."""
    most = min(MAX_KEY_COLUMNS, len(rows[0]) - 1)
    distinct = set(map(tuple, rows))
    is_numbered = all(re.fullmatch(r"\d{0,3}\.?", row[0]) for row in rows)
    counts = range(2 if is_numbered else 1, most)
    return next((n for n in counts if len({row[:n] for row in distinct}) == len(distinct)), most)


def _facts(names: Sequence[str], row: Sequence[str], num_keys: int, limit: int) -> Iterator[Fact]:
    keys = []
    for index, (name, cell) in enumerate(zip(names, row, strict=True)):
        if not cell:
            continue
        if index < num_keys and len(cell.encode()) <= MAX_KEY_BYTES and any(row[index + 1 :]):
            keys.append(f"{name}: {cell}" if name else cell.removesuffix(":"))
        else:
            for part in fitting(cell, limit):
                yield Fact(part.strip(), row="; ".join(keys), column=name)
