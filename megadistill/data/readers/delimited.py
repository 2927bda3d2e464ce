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
        _, layout = _fit(sample[declared.end() :], declared[1].replace("\\t", "\t"))
        titles = ([declared[0].strip()], ["sep="], *layout.titles)
        return replace(layout, lines_above=layout.lines_above + 1, titles=titles)
    separators = "\t" + SEPARATORS if ".tsv" in map(str.lower, file.suffixes) else SEPARATORS
    return max((_fit(sample, each) for each in separators), key=lambda fit: fit[0])[1]


def _fit(sample: str, separator: str) -> tuple[tuple[int, int], _Layout]:
    """Return how well a separator fits the sample, and the layout that it gives.

    The score is the header's number of common names, and then the number of lines in the table.
    """
    reader = csv.reader(io.StringIO(sample, newline=""), delimiter=separator)
    rows = []
    starts = [0]
    for cells in islice(reader, header.SAMPLE_ROWS):
        rows.append(cells)
        starts.append(reader.line_num)
    top = header.find_header(rows)
    if top is None:
        return (0, 0), _Layout(separator=separator)
    names = rows[top]
    layout = _Layout(
        separator=separator,
        lines_above=starts[top],
        titles=tuple(rows[:top]),
        is_spaced=any(names[1:]) and all(name[:1] in ("", " ") for name in names[1:]),
    )
    filled = [index for index in range(top, len(rows)) if not header.is_blank(rows[index])]
    fitting = [n for n in filled if len(rows[n]) > 1 and header.is_blank(rows[n][len(names) :])]
    common = header.num_common(names)
    # Cells often contain the other separators, so one that only fits below a title must fit well.
    is_doubtful = 2 * len(fitting) <= len(filled) or (layout.is_spaced and not common)
    if len(names) > 1 and is_doubtful and not all(map(header.is_blank, rows[:top])):
        return (0, 0), layout
    num_lines = sum(starts[n + 1] - starts[n] for n in fitting) if len(names) > 1 else 0
    return (common, num_lines), layout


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
