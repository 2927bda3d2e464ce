"""Finds the header of a table, which may lie below a title, and names the cells of its rows."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from megadistill.data.readers import limits
from megadistill.data.readers.notices import warn_once
from megadistill.data.readers.raw_rows import BadRowError, Contents

SAMPLE_ROWS = 100
"""The number of rows at the top of a table in which its header is searched for."""
MAX_TITLE_ROWS = 6
"""The number of rows above a header that may be as wide as it is."""
MAX_NAME_LENGTH = 60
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

    It is the first row with content, unless a later row is evidently the header: it has more of
    the common names, or it is wider than everything above it and the rows below it are too.
    """
    filled = [index for index, cells in enumerate(rows) if not is_blank(cells)]
    if not filled:
        return None
    top = names_in(rows[filled[0]])
    common_at_top = num_common(top)
    if common_at_top and len(top) > 1:
        return filled[0]
    # Titles are written for people, so names in snake case are a header.
    may_be_title = not all(map(_IDENTIFIER.fullmatch, top))
    if _names_every_column(rows, filled[0]):
        return _header_below_wide_title(rows, filled) if may_be_title else filled[0]
    # pandas leaves the column of its index unnamed.
    has_index = list(rows[filled[0]][:1]) == [""] and len(rows[filled[0]]) == len(top) + 1
    widest_above = _width(top) + (has_index and filled[0] == 0)
    guess = None
    for position, index in enumerate(filled[1:], start=1):
        names = names_in(rows[index])
        is_wider = _width(rows[index]) > widest_above and all(map(_may_be_name, names))
        # A header that leaves one column unnamed is more likely than a title of that shape.
        if len(rows[filled[0]]) >= len(names) == widest_above + 1 > 2 and num_common(names) < 2:
            is_wider = False
        is_near_title = may_be_title and position <= MAX_TITLE_ROWS
        if num_common(names) > common_at_top and (
            is_wider or (is_near_title and _stands_out(names, rows[index - 1]))
        ):
            return index
        may_guess = is_wider and may_be_title and not common_at_top and guess is None
        if may_guess and not _recurs(names, rows[index + 1 :]):
            below = [len(names_in(rows[other])) for other in filled[position + 1 :]]
            if 2 * sum(widest_above < width <= len(rows[index]) for width in below) > len(below):
                guess = index
        widest_above = max(widest_above, _width(rows[index]))
    return filled[0] if guess is None else guess


def _names_every_column(rows: Sequence[Cells], index: int) -> bool:
    """Return whether all content below a row has a name in it, except for an index on the left."""
    top = rows[index]
    unnamed = [column for column in range(1, len(top)) if is_blank([top[column]])]
    return all(
        is_blank(cells[len(top) :]) and is_blank(cells[c] for c in unnamed if c < len(cells))
        for cells in rows[index + 1 :]
    )


def _header_below_wide_title(rows: Sequence[Cells], filled: list[int]) -> int:
    """Return the index of the header, given that the first row would make a complete one.

    It is passed over only if it reads like a title, and a row of common names stands out.
    """
    first = filled[0]
    marked = [index for index in filled if num_common(rows[index])]
    if not marked or marked[0] not in filled[1:-1][:MAX_TITLE_ROWS]:
        return first
    index = marked[0]
    names = names_in(rows[index])
    if 10 * len(marked[1:]) > len(filled) or not _stands_out(names, rows[index - 1]):
        return first
    top = names_in(rows[first])
    is_prose = " " in top[0] if len(top) == 1 else str(rows[first][-1]).startswith(" ")
    is_misfit = all(len(names_in(rows[other])) != _width(top) for other in filled[1:])
    is_set_apart = is_blank(rows[first + 1])
    return index if is_set_apart or is_prose or is_misfit else first


def _recurs(names: list[str], below: Sequence[Cells]) -> bool:
    """Return whether a row is data, because it repeats a value or most of them occur below it."""
    values = {name for cells in below for name in names_in(cells)}
    return len(set(names)) < len(names) or 2 * len(values.intersection(names)) > len(names)


def _stands_out(names: list[str], previous: Cells) -> bool:
    """Return whether a row with common names is a header, and not data that has these words."""
    common = num_common(names)
    if is_blank(previous):
        return common > 1 or common == len(names)
    return common == len(names) and (common > 1 or names[0].lower() in ("prompt", "messages"))


def _width(cells: Cells) -> int:
    """Count the columns that a row would name. A comment or a `Label: value` pair names one."""
    names = names_in(cells)
    if names[0].startswith("# ") or (names[0].endswith(":") and not names[-1].endswith(":")):
        return 1
    return len(names)


def _may_be_name(text: str) -> bool:
    return len(text) <= MAX_NAME_LENGTH and not text.endswith(("?", "!")) and not _is_number(text)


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
    for number, cells in _without_totals(file, rows, named):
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
            if number <= MAX_TITLE_ROWS and _is_better_header(cells, header):
                warn_once(
                    f"{file}: row {number}, {names_in(cells)}, is read as data. If it is the "
                    "header, remove the title above it."
                )
            yield number, _named(names, cells)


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


def _is_better_header(cells: Cells, header: Cells) -> bool:
    return num_common(cells) == len(names_in(cells)) >= len(names_in(header)) > num_common(header)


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
            f"has more cells than the header, {names[:20]}; name every column, and in CSV, quote "
            "any cell that contains the separator"
        )
        return BadRowError("too_many_cells", why)
    values = dict.fromkeys(filter(None, names))
    pairs = zip(names, cells, strict=False)
    return values | {name: cell for name, cell in pairs if name or str(cell).strip()}
