"""Reads CSV and TSV files, detecting their separator and where their header is."""

import csv
import io
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

from megadistill.data.readers import header, limits
from megadistill.data.readers.limits import Longest
from megadistill.data.readers.raw_rows import BadRowError, Contents
from megadistill.data.readers.text import lines_of, open_text

SEPARATORS = ",;\t|"
"""In order of preference, when several fit equally well."""
SAMPLE_SIZE = 1 << 20
"""Characters at the top of a file from which its layout is detected."""
_SEP_LINE = re.compile(r'"?sep=(\\t|[^\r\n])"?[,;\t]*(\r\n|\r|\n)', re.IGNORECASE)
"""Excel's way of naming the separator, on the first line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Layout:
    separator: str
    lines_above: int = 0
    """The number of lines above the header."""
    titles: tuple[list[str], ...] = ()
    """The rows above the header."""
    is_spaced: bool = False
    """Whether a space follows each separator."""
    is_quoted: bool = True
    """Whether quotation marks delimit cells, as opposed to being text."""


def read_delimited(file: Path, longest: Longest, _wanted: set[int] | None) -> Contents:
    """Stream a table's rows. They are numbered from the header on, not counting empty lines."""
    layout = _detect_layout(file, longest)
    if layout.separator == "\t" and _has_literal_quotes(file, longest, layout):
        layout = replace(layout, is_quoted=False)
    rows = _rows(file, longest, layout)
    yield from header.named_rows(file, next(rows, []), rows, layout.titles)


def layout_problem(file: Path, separator: str | None, column: str | None) -> str | None:
    """Describe why a reader that assumes `separator`, and a header on top, would misread a table.

    A reader that finds the expected `column` is taken to be right.
    """
    if separator is None or len(separator) != 1:
        return None
    layout = _detect_layout(file, limits.DEFAULT)
    with open_text(file, limits.DEFAULT, newline="") as stream:
        lines = io.StringIO(stream.read(SAMPLE_SIZE), newline="").readlines()
    names = next(csv.reader(filter(str.strip, lines), delimiter=separator), [])
    if column in names:
        return None
    if any(map(str.strip, lines[: layout.lines_above])):
        return f"has a title or other lines above its header on line {layout.lines_above + 1}"
    if layout.separator != separator and layout.separator in "".join(names):
        return f"has the separator {layout.separator!r} instead of {separator!r}"
    return None


def _detect_layout(file: Path, longest: Longest) -> _Layout:
    # The limit applies to the whole process, so lowering it would break other CSV readers.
    csv.field_size_limit(max(csv.field_size_limit(), longest.size, SAMPLE_SIZE))
    with open_text(file, longest, newline="") as stream:
        sample = stream.read(SAMPLE_SIZE)
    if re.match(r'\s*(\[\s*)?\{\s*"[^"\n]*"\s*:', sample):
        raise ValueError(f"{file}: expected a table, but found JSON; rename it to .jsonl.")
    if sample.startswith("```"):
        raise ValueError(f"{file}: is a Markdown code block; remove its lines that start with ```.")
    if declared := _SEP_LINE.match(sample):
        layout = _fit(sample[declared.end() :], declared[1].replace("\\t", "\t"), is_expected=True)[
            1
        ]
        titles = ([declared[0].strip()], ["sep="], *layout.titles)
        return replace(layout, lines_above=layout.lines_above + 1, titles=titles)
    separators = "\t" + SEPARATORS if ".tsv" in map(str.lower, file.suffixes) else SEPARATORS
    fits = [_fit(sample, each, is_expected=each == separators[0]) for each in separators]
    return max(fits, key=lambda fit: fit[0])[1]


def _fit(sample: str, separator: str, *, is_expected: bool) -> tuple[tuple[float, ...], _Layout]:
    """Return a score for how well a separator fits the sample, and the layout that it gives."""
    reader = csv.reader(io.StringIO(sample, newline=""), delimiter=separator)
    rows = []
    starts = [0]
    for cells in islice(reader, header.SAMPLE_ROWS):
        rows.append(cells)
        starts.append(reader.line_num)
    index = header.find_header(rows)
    if index is None:
        return (0, 0, 0), _Layout(separator=separator)
    names = rows[index]
    below = [cells for cells in rows[index + 1 :] if not header.is_blank(cells)]
    matching = sum(
        len(cells) >= len(names) and header.is_blank(cells[len(names) :]) for cells in below
    )
    agreement = matching / len(below) if below else 1
    is_table = len(names) > 1 and (separator == "," or agreement >= 0.5)
    layout = _Layout(
        separator=separator,
        lines_above=starts[index],
        titles=tuple(rows[:index]),
        is_spaced=any(names[1:]) and all(name[:1] in ("", " ") for name in names[1:]),
    )
    common = header.num_common(names)
    has_title = not all(map(header.is_blank, rows[:index]))
    # Cells often contain the other separators, so one that only fits further down must fit well.
    is_clean = not layout.is_spaced and "".join(names).count(",") < len(names)
    is_doubtful = has_title and common < 2 and not (is_clean and below and agreement >= 0.9)
    if not is_expected and separator != "," and (len(names) == 1 or is_doubtful):
        return (0, 0, 0), layout
    return (common, is_table, agreement if is_table else 0), layout


def _has_literal_quotes(file: Path, longest: Longest, layout: _Layout) -> bool:
    """Return whether a TSV file has one row on each line, with quotes that CSV does not allow.

    Spreadsheets quote the cells of a TSV file as in CSV, but most other programs never quote them.
    """
    rows = _rows(file, longest, replace(layout, is_quoted=False))
    width = len(next(rows, []))
    has_stray_quote = False
    for cells in rows:
        if len(cells) != width and not header.is_blank(cells):
            return False
        has_stray_quote = has_stray_quote or any(map(_has_stray_quote, cells))
    return has_stray_quote


def _has_stray_quote(cell: str) -> bool:
    return cell.startswith('"') and not re.fullmatch(r'"(?:[^"]++|"")*+"', cell)


def _rows(file: Path, longest: Longest, layout: _Layout) -> Iterator[list[str]]:
    """Yield the cells of the header and of each row. Raises `ValueError` for a broken row."""
    with open_text(file, longest, newline="") as stream:
        source = islice(lines_of(stream, longest), layout.lines_above, None)
        lines = _RowLines(source, longest, layout.separator)
        reader = csv.reader(
            lines,
            delimiter=layout.separator,
            skipinitialspace=layout.is_spaced,
            quoting=csv.QUOTE_MINIMAL if layout.is_quoted else csv.QUOTE_NONE,
            strict=True,
        )
        number = 0
        first_line = 1
        try:
            for cells in reader:
                if cells:
                    yield cells
                    number += 1
                lines.start_row()
                first_line = reader.line_num + 1
        except (csv.Error, BadRowError) as error:
            why = error.why if isinstance(error, BadRowError) else f"is not valid CSV: {error}"
            place = f"row {number}" if number else "the header"
            why += f". It starts on line {layout.lines_above + first_line}"
            if isinstance(error, csv.Error) or reader.line_num > first_line:
                why += "; check that its quotes are closed, and doubled inside a cell"
            raise ValueError(f"{file}: {place} {why}.") from None


class _RowLines:
    """Passes lines to the CSV parser, and applies the limits to rows, which may span lines."""

    def __init__(self, lines: Iterable[str], longest: Longest, separator: str) -> None:
        self._lines = lines
        self._longest = longest
        self._separator = separator
        self.start_row()

    def start_row(self) -> None:
        self._size = 0
        self._separators = 0

    def __iter__(self) -> Iterator[str]:
        for line in self._lines:
            self._size += len(line)
            if self._size > self._longest.size:
                raise limits.too_long(self._longest)
            if self._size > limits.MAX_VALUES:
                self._separators += line.count(self._separator)
                if self._separators > limits.MAX_VALUES:
                    raise limits.too_many_values()
            yield line
