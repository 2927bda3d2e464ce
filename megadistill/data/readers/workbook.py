"""Reads the table in an Excel workbook, with the text that a CSV export of it would have."""

import datetime
import re
import warnings
import zipfile
import zlib
from collections.abc import Container, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

from megadistill.config.notices import warn_once
from megadistill.data.readers import header, limits
from megadistill.data.readers.limits import Longest
from megadistill.data.readers.raw_rows import BadRowError, Contents
from megadistill.data.readers.splits import is_split_column, split_named

MAX_SHEET_ROWS = 1 << 20
"""The number of rows in an Excel sheet."""
_DAMAGED = (
    zipfile.BadZipFile,
    zlib.error,
    EOFError,
    SyntaxError,
    LookupError,
    TypeError,
    RuntimeError,
)
"""The exceptions that openpyxl raises for a damaged file, besides `ValueError` and `OSError`."""
_ESCAPE = re.compile(r"_x(00[01][0-9A-Fa-f]|005[Ff])_")
"""Excel's encoding of a control character, such as the carriage return in pasted text."""
_MERGED = re.compile(rb'mergeCell ref="([A-Z]{1,3}\d{1,7}:[A-Z]{1,3}\d{1,7})"')
_HIDDEN = re.compile(rb"""<(?:\w+:)?(row|col)\s([^<>]*\bhidden=["'](?:1|true)["'][^<>]*)>""")
_MARKS = ("id", "split_key", "label", "kto_tag")
"""The columns that are read even if they are hidden, because they say how a row may be used."""
Sheet = Any  # openpyxl has no type annotations


def read_workbook(file: Path, _longest: Longest, _wanted: set[int] | None) -> Contents:
    """Stream what is visible of the workbook's one table. Blank rows are not numbered."""
    is_calculated = _check_archive(file)
    with ExitStack() as stack:
        # openpyxl reads either the formulas or their stored results.
        results, formulas = (_load(file, stack, data_only=flag) for flag in (True, False))
        sheets = [sheet for sheet in results.worksheets if sheet.sheet_state == "visible"]
        sheet, first, titles = _choose_sheet(file, sheets)
        if sheet is not None:
            rows = _rows(file, sheet, formulas[sheet.title], first, is_calculated)
            names = next(rows)
            if isinstance(names, BadRowError):
                raise names.at(f"{file}: the header")
            yield from header.named_rows(file, names, rows, titles)


def _check_archive(file: Path) -> bool:
    """Check the limits, and return whether the stored results of formulas were calculated."""
    with _parsing(file), zipfile.ZipFile(file) as archive:
        # `zipfile` never returns more of a member than the size that is declared here.
        members = archive.infolist()
    unpacked = sum(member.file_size for member in members)
    for member in members:
        limits.check_expansion(
            file, member.file_size, member.compress_size, limits.MIN_WORKBOOK_CHECKED
        )
    if unpacked > limits.MAX_WORKBOOK_SIZE:
        raise ValueError(
            f"{file}: unpacks to {unpacked >> 20:,} MiB, above the limit of "
            f"{limits.MAX_WORKBOOK_SIZE >> 20:,} MiB for a workbook. Save it as CSV."
        )
    with _parsing(file), zipfile.ZipFile(file) as archive:
        sheets = [member for member in members if "worksheets/" in member.filename]
        is_too_large = any(_exceeds_excel(archive, member) for member in sheets)
        settings = archive.read("xl/workbook.xml")
    if is_too_large:
        raise _too_large(file)
    # Libraries that cannot calculate store 0 as every result and ask for a recalculation.
    return b'fullCalcOnLoad="1"' not in settings


def _exceeds_excel(archive: zipfile.ZipFile, sheet: zipfile.ZipInfo) -> bool:
    """Return whether a sheet has too many rows or columns, which is slow to find by parsing it."""
    num_rows = 0
    num_cells = 0
    with archive.open(sheet) as stream:
        while chunk := stream.read(1 << 16):
            starts = chunk.count(b"<row")
            num_rows += starts
            num_cells = 0 if starts else num_cells + chunk.count(b"<c")
            # The margins are for other elements whose names start with the same letters.
            if num_rows > 2 * MAX_SHEET_ROWS or num_cells > 16 * limits.MAX_COLUMNS:
                return True
    return False


def _too_large(file: Path) -> ValueError:
    return ValueError(
        f"{file}: has a sheet above the limit of {MAX_SHEET_ROWS:,} rows or "
        f"{limits.MAX_COLUMNS:,} columns. Save the data as CSV."
    )


@contextmanager
def _parsing(file: Path) -> Iterator[None]:
    """Explain the errors of a damaged file, and hide warnings about its styles and extensions."""
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except (ValueError, OSError, *_DAMAGED) as error:
        raise ValueError(
            f"{file}: not a valid .xlsx workbook: {error}. Save it again as .xlsx, without a "
            "password."
        ) from None


def _load(file: Path, stack: ExitStack, *, data_only: bool) -> Any:
    import openpyxl  # noqa: PLC0415 - slow to import, rarely needed

    stream = stack.enter_context(file.open("rb"))
    with _parsing(file):
        return openpyxl.load_workbook(stream, read_only=True, data_only=data_only, keep_links=False)


def _choose_sheet(file: Path, sheets: list[Sheet]) -> tuple[Sheet | None, int, list[list[Any]]]:
    """Return the sheet with the data and not notes, its header's row number, and the rows above."""
    found = {}
    for sheet in sheets:
        texts = ((number, list(map(_text, cells))) for number, cells in _cells(file, sheet))
        filled = ((number, row) for number, row in texts if not header.is_blank(row))
        top = list(islice(filled, header.SAMPLE_ROWS))
        if (index := header.find_header([row for _, row in top])) is not None:
            number, row = top[index]
            names = header.names_in(row)
            rank = (len(top) > index + 1, header.num_common(names) > 0, len(names) > 1)
            titles = [cells for _, cells in top[:index]]
            found[sheet.title] = (rank[:2] if rank[1] else rank, sheet, number, titles)
    if not found:
        return None, 0, []
    best_rank = max(rank for rank, *_ in found.values())
    best = [
        title
        for title, (rank, *_) in found.items()
        if rank == best_rank or (rank[0] and split_named(title) == ("train", ""))
    ]
    if len(best) > 1:
        raise ValueError(
            f"{file}: has tables on several sheets, {best}. Hide or delete the sheets that should "
            "not be read, or save each as its own file."
        )
    if others := [title for title in found if title not in best]:
        warn_once(f"{file}: reading the sheet {best[0]!r}, and not {others}.")
    return found[best[0]][1:]


def _cells(file: Path, sheet: Sheet) -> Iterator[tuple[int, tuple[Any, ...]]]:
    """Yield each stored row's number in the sheet and its cells, up to the last with content."""
    from openpyxl.cell.read_only import ReadOnlyCell  # noqa: PLC0415
    from openpyxl.utils import get_column_letter  # noqa: PLC0415

    width = 0
    num_spanned = 0
    num_filled = 0

    @cache
    def check_style(index: int) -> object:
        """Look a style up while a missing one still counts as damage to the file."""
        cell = ReadOnlyCell(sheet, 1, 1, None, style_id=index)
        return cell.number_format, cell.font, cell.fill

    def pad(stored: list[dict[str, Any]], *arguments: Any) -> Any:
        nonlocal num_filled
        filled = [cell for cell in stored if cell["value"] is not None or cell["data_type"] != "n"]
        num_filled += len(filled)
        for cell in filled:
            check_style(cell["style_id"])
        return type(sheet)._get_row(sheet, filled, *arguments)

    # openpyxl pads a row up to its last cell, even if that has only a format and is in column XFD.
    sheet._get_row = pad
    sheet.reset_dimensions()  # Some programs declare too few rows or columns.
    numbered = enumerate(sheet.iter_rows(), 1)
    # The rows between the stored ones are empty lists, and there can be a million of them.
    rows = ((n, cells) for n, cells in numbered if cells != [] or n > MAX_SHEET_ROWS)
    while True:
        with _parsing(file):
            number, cells = next(rows, (0, None))
        if cells is None:
            return
        if number > MAX_SHEET_ROWS:
            raise _too_large(file)
        width = max(width, len(cells))
        num_spanned += width if cells else 0
        if num_spanned > max(limits.MIN_CELLS_CHECKED, limits.MAX_SPARSENESS * num_filled):
            raise ValueError(
                f"{file}: the sheet {sheet.title!r} reaches column {get_column_letter(width)}, but "
                f"its content is below the limit of one cell in {limits.MAX_SPARSENESS}. Delete "
                "the stray cells or the empty columns."
            )
        yield number, cells


def _rows(
    file: Path, sheet: Sheet, formulas: Sheet, first: int, is_calculated: bool
) -> Iterator[list[Any] | BadRowError]:
    """Yield the rows from number `first` on, except blank ones. Merged cells repeat downward.

    Hidden rows and cells are yielded as empty ones, so that the other rows keep their numbers.
    """
    merged, hidden_rows, hidden_columns = _layout(file, sheet)
    repeated: dict[int, tuple[int, Any]] = {}
    width = 0
    pairs = zip(_cells(file, sheet), _cells(file, formulas), strict=True)
    for (number, cells), (_, sources) in pairs:
        row = [_text(cell) for cell in cells]
        if header.is_blank(row) and _find_problem(cells, sources, is_calculated) is None:
            continue
        for column, last in merged.get(number, ()):
            repeated[column] = (last, row[column] if column < len(row) else "")
        for column, (last, text) in repeated.items():
            if number <= last and (text != "" or column < len(row)):
                row += [""] * (column + 1 - len(row))
                row[column] = text
        if number < first:
            continue
        if number == first:
            width = len(row)
            hidden_columns -= {column for column, name in enumerate(row) if _is_mark(str(name))}
        hidden = hidden_columns.intersection(range(len(row)))
        if number > first:
            invisible = (column for column, cell in enumerate(cells) if _is_invisible(cell))
            hidden.update(range(len(row)) if number in hidden_rows else invisible)
        if any(row[column] != "" for column in hidden):
            warn_once(f"{file}: not reading its hidden rows, columns or text. Unhide any to use.")
        shown = ["" if column in hidden else text for column, text in enumerate(row)]
        problem = _find_problem(cells, sources, is_calculated, hidden)
        yield problem or shown + [""] * (width - len(row))


def _is_mark(name: str) -> bool:
    return name.strip().lower() in _MARKS or is_split_column(name)


def _is_invisible(cell: Any) -> bool:
    """Return whether a cell is white on white, or has the number format that shows nothing."""
    if cell.value is None or not cell.has_style:
        return False
    is_on_white = cell.fill.fill_type is None or _is_white(getattr(cell.fill, "fgColor", None))
    return cell.number_format == ";;;" or (is_on_white and _is_white(cell.font.color))


def _is_white(color: Any) -> bool:
    whites = {"theme": (0,), "indexed": (1, 9), "rgb": ("FFFFFFFF", "00FFFFFF")}
    return color is not None and color.tint >= 0 and color.value in whites.get(color.type, ())


def _layout(
    file: Path, sheet: Sheet
) -> tuple[dict[int, list[tuple[int, int]]], set[int], set[int]]:
    """Return a sheet's merged ranges, hidden rows and hidden columns. Columns count from 0.

    The first row of a range maps to its column and its last row. openpyxl reports all of these only
    if it loads the whole sheet into memory.
    """
    from openpyxl.utils import range_boundaries  # noqa: PLC0415

    references: set[bytes] = set()
    rows: set[int] = set()
    columns: set[int] = set()
    with _parsing(file), sheet._get_source() as stream:
        tail = b""
        while chunk := stream.read(1 << 20):
            references.update(_MERGED.findall(tail + chunk))
            for tag, attributes in _HIDDEN.findall(tail + chunk):
                numbers = {k: int(v) for k, v in re.findall(rb"""(\w+)=["'](\d+)""", attributes)}
                if tag == b"row":
                    rows.add(numbers.get(b"r", 0))
                else:
                    last = min(numbers[b"max"], limits.MAX_COLUMNS)
                    columns.update(range(numbers[b"min"] - 1, last))
            tail = chunk[-512:]
    merged: dict[int, list[tuple[int, int]]] = {}
    for reference in references:
        column, first, _, last = range_boundaries(reference.decode())
        if last > first:
            merged.setdefault(first, []).append((column - 1, last))
    return merged, rows, columns


def _find_problem(
    cells: tuple[Any, ...],
    sources: tuple[Any, ...],
    is_calculated: bool,
    hidden: Container[int] = (),
) -> BadRowError | None:
    """Return an error if a cell holds a spreadsheet error or a formula without a result."""
    from openpyxl.cell.read_only import EMPTY_CELL  # noqa: PLC0415

    for column, (cell, source) in enumerate(zip_longest(cells, sources, fillvalue=EMPTY_CELL)):
        if column in hidden:
            continue
        if cell.data_type == "e":
            why = f"has the error {cell.value} in cell {cell.coordinate}; correct or clear it"
            return BadRowError("bad_cell", why)
        is_unset = cell.data_type == "n" and (
            cell.value is None or not (cell.value or is_calculated)
        )
        if source.data_type == "f" and is_unset:
            why = (
                f"has a formula without a stored result in cell {source.coordinate}; open the "
                "workbook in a spreadsheet program and save it, or store the cell as text"
            )
            return BadRowError("bad_cell", why)
    return None


def _text(cell: Any) -> str | bool:
    """Return a cell's value as text, with dates in ISO format. Booleans stay booleans."""
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, bool):
        return value
    if isinstance(value, str):
        return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), value)
    if isinstance(value, int | float):
        return _number(value, cell.number_format)
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    return str(value)


def _number(value: float, number_format: str) -> str:
    """Write a number with Excel's 15 digits, and with the percent sign or zeros that it shows."""
    if re.fullmatch(r"[0#.,]+ ?%", number_format):
        return f"{value * 100:.15g}%"
    text = str(value) if isinstance(value, int) else f"{value:.15g}"
    return text.zfill(len(number_format)) if re.fullmatch("0+", number_format) else text
