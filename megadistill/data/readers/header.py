"""Finds the header of a table, which may lie below a title, and names the cells of its rows.

A title fills at most half of the columns, or stands above a row of common names such as
`question,answer`. Row numbers start below the header, and cells are never trimmed.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice, tee
from pathlib import Path
from statistics import median_high
from typing import Any

from megadistill.config.notices import warn_once
from megadistill.data.readers import limits
from megadistill.data.readers.raw_rows import BadRowError, Contents

SAMPLE_ROWS = 100
"""The number of rows at the top of a table in which its header is searched for."""
MAX_TITLE_ROWS = 6
"""The number of rows above a header that may be as wide as it is."""
MAX_NAME_LENGTH = 60
MAX_NAME_WORDS = 3
COMMON_NAMES = frozenset(
    {
        *("id", "prompt", "question", "problem", "instruction", "query", "input", "context"),
        *("text", "messages", "conversations", "system", "history", "tools", "options", "choices"),
        *("answer", "response", "output", "solution", "completion", "chosen", "rejected"),
    }
)
"""Column names that mark a row as the header."""
_IDENTIFIER = re.compile(r"[a-z_][a-z0-9_]*")
_TOTALS = ("total", "totals", "grand total", "sum")
Cells = Sequence[Any]


class SecondLevel(dict[str, Any]):
    """A table's first row that may be part of its header, because it fills an unnamed column."""


def is_blank(cells: Iterable[Any]) -> bool:
    """Return whether no cell has any content."""
    return not any(cell is not None and str(cell).strip() for cell in cells)


def names_in(cells: Cells) -> list[str]:
    """List the text of the cells that are not empty."""
    return [name for cell in cells if (name := str(cell).strip())]


def num_common(cells: Cells) -> int:
    """Count the different common column names among the cells."""
    return len(COMMON_NAMES.intersection(map(str.lower, names_in(cells))))


def find_header(rows: Sequence[Cells]) -> int | None:
    """Return the index of the header among a table's first rows, or None if all are blank.

    It is the first row that is not a title, unless a later row has more of the common names and
    either is wider than all rows above it, or stands out just below it.
    """
    filled = [index for index, cells in enumerate(rows) if not is_blank(cells)]
    if not filled:
        return None
    widths = [len(names_in(rows[index])) for index in filled]
    start = 0
    while (below := widths[start + 1 :]) and _is_title(
        rows[filled[start]], median_high(below), is_first=start == 0
    ):
        start += 1
    common = num_common(rows[filled[start]])
    if common and widths[start] > 1:
        return filled[start]
    for n, index in enumerate(filled[start + 1 :], start=start + 1):
        if num_common(rows[index]) > common:
            is_near = n <= start + MAX_TITLE_ROWS and widths[n] >= median_high(widths)
            if widths[n] > max(widths[:n]) or (is_near and _stands_out(rows, index)):
                return index
    return filled[start]


def _is_title(cells: Cells, width: int, *, is_first: bool) -> bool:
    """Return whether a row is a title or a note, given the `width` that the rows below it fill."""
    names = names_in(cells)
    # Titles are written for people, so names in snake case are a header.
    if num_common(cells) or all(map(_IDENTIFIER.fullmatch, names)):
        return False
    # A first row may name every column but the first, which is how pandas writes its index.
    if is_first and len(cells) == width and all(cells[1:]):
        return False
    is_note = names[0].startswith("# ") or (names[0].endswith(":") and not names[-1].endswith(":"))
    return is_note or 2 * len(names) <= width or len(cells) < width


def _stands_out(rows: Sequence[Cells], index: int) -> bool:
    """Return whether a row with common names is a header, and not data that has these words."""
    common = num_common(rows[index])
    return common == len(names_in(rows[index])) or (common > 1 and is_blank(rows[index - 1]))


def _is_number(text: str) -> bool:
    return re.fullmatch(r"[-+]?[\d.,]+%?", text) is not None


def named_rows(
    file: Path, header: Cells, rows: Iterable[Cells | BadRowError], titles: Sequence[Cells] = ()
) -> Contents:
    """Number the rows below a header and turn them into mappings. Skipped rows keep their number.

    Files that were concatenated repeat the header and the `titles` above it. Those are skipped, and
    the columns may have another order from there on. So is a last row of totals.
    """
    names = _column_names(file, header)
    spellings = {_folded(name): name for name in names}
    named = spellings.keys() - {""}
    num_names = num_common(header)
    labels = {tuple(map(_folded, names_in(cells))) for cells in titles}
    is_first = True
    (numbered,) = tee(_without_totals(file, rows, named), 1)  # `tee` can then look ahead in it.
    for number, cells in numbered:
        if isinstance(cells, BadRowError):
            yield number, cells
            continue
        texts = tuple(map(_folded, names_in(cells)))
        if set(texts) == named:
            if len(texts) == len(set(texts)):
                names = [spellings.get(_folded(cell), "") for cell in cells]
        elif 1 < num_names <= len(texts) == len(COMMON_NAMES.intersection(texts)):
            why = f"is a second header, {names_in(cells)}; keep one header in each file"
            yield number, BadRowError("second_header", why)
        elif texts not in labels:
            values = _named(names, cells)
            if is_first and isinstance(values, dict) and _is_second_level(names, cells, numbered):
                values = SecondLevel(values)
            is_first = False
            yield number, values


def _is_second_level(names: list[str], cells: Cells, later: Contents) -> bool:
    """Return whether a row fills a column under a merged cell, which is saved in its first column.

    Columns before the first name are an index. Those after the last may hold a row's notes, so
    they count only if the row consists of names, unlike the `later` ones.
    """
    named = [index for index, name in enumerate(names) if name.strip()]
    filled = [n for n, name in enumerate(names) if not (name.strip() or is_blank(cells[n : n + 1]))]
    if not named or not (filled := [index for index in filled if index > named[0]]):
        return False
    below = (row for _, row in islice(tee(later, 1)[0], SAMPLE_ROWS))
    return filled[0] < named[-1] or (_are_names(cells) and not all(map(_are_names, below)))


def _are_names(cells: Cells | BadRowError) -> bool:
    texts = [] if isinstance(cells, BadRowError) else names_in(cells)
    return all(len(text.split()) <= MAX_NAME_WORDS and not _is_number(text) for text in texts)


def _without_totals(file: Path, rows: Iterable[Cells | BadRowError], names: set[str]) -> Contents:
    """Number the rows, without the blank ones and the totals that end a table with `names`."""
    held_back: tuple[int, Cells] | None = None
    # A label that earlier rows have too is a category, as `sum` is in a table of exercises.
    categories: set[str] = set()
    for number, cells in enumerate(rows, start=1):
        texts = ["?"] if isinstance(cells, BadRowError) else names_in(cells)
        if not texts:
            continue
        if held_back and set(map(_folded, texts)) != names:
            categories.add(names_in(held_back[1])[0])
            yield held_back
        label, *others = texts
        is_total = label.lower().rstrip(":") in _TOTALS and others and all(map(_is_number, others))
        if is_total and label not in categories and not isinstance(cells, BadRowError):
            held_back = (number, cells)
        else:
            held_back = None
            yield number, cells
    if held_back:
        warn_once(f"{file}: not reading row {held_back[0]}, which holds totals.")


def repeats_header(content: Any) -> bool:
    """Return whether a row's values are its field names, as after converting concatenated files."""
    if not isinstance(content, dict):
        return False
    repeated = [
        name
        for name, value in content.items()
        if isinstance(value, str) and _folded(value) == _folded(name)
    ]
    return num_common(repeated) > 1 or 0 < len(repeated) == len(content)


def _folded(cell: Any) -> str:
    """Normalize a text that may be a column's name. Each concatenated file may bring a BOM."""
    text = str(cell)
    if len(text) > 4 * MAX_NAME_LENGTH:
        return text
    return " ".join(text.strip('\ufeff" ').replace("_", " ").casefold().split())


def _column_names(file: Path, header: Cells) -> list[str]:
    if len(header) > limits.MAX_COLUMNS:
        raise ValueError(
            f"{file}: has {len(header):,} columns, above the limit of {limits.MAX_COLUMNS:,}. "
            "Remove those that are not needed."
        )
    written = Counter(str(cell) for cell in header if str(cell).strip())
    if duplicate := next((name for name, count in written.items() if count > 1), None):
        raise ValueError(
            f"{file}: has two columns named {duplicate!r}. Rename or remove one of them."
        )
    # Padding is kept where it is all that tells two columns apart.
    stripped = Counter(names_in(header))
    return [name if stripped[name.strip()] > 1 else name.strip() for name in map(str, header)]


def _named(names: list[str], cells: Cells) -> dict[str, Any] | BadRowError:
    """Drop the blank cells that have no column name. Content past the last column is an error."""
    if not is_blank(cells[len(names) :]):
        why = (
            f"has more cells than the header, {names[:20]}; name every column, remove any title "
            "above the names, and in CSV, quote any cell that contains the separator"
        )
        return BadRowError("too_many_cells", why)
    values = dict.fromkeys(filter(None, names))
    pairs = zip(names, cells, strict=False)
    return values | {name: cell for name, cell in pairs if name or str(cell).strip()}
