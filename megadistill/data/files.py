"""Streams rows from JSONL, JSON, Parquet and CSV files. `formats` interprets their contents.

Text files are UTF-8, or UTF-16 with a byte order mark, and may be compressed.
"""

import codecs
import csv
import io
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, Self, TextIO

from megadistill.config import resolve_path
from megadistill.config.rows import Location
from megadistill.resolve import check_content, resolve

SUFFIXES = (".jsonl", ".json", ".parquet", ".csv")
COMPRESSED = (".gz", ".zst")
KNOWN = f"one of {', '.join(SUFFIXES)} (text files may be compressed as {' or '.join(COMPRESSED)})"
_Rows = Iterator[tuple[int, Any]]
"""Pairs of a 1-based row number and the row's JSON value (a `BadRowError` if unreadable)."""


class Longest(NamedTuple):
    """A limit on line length, which bounds memory use."""

    size: int = 64 << 20
    """Maximum number of characters."""
    key: str = ""
    """The setting that raises the limit, for error messages."""

    def __str__(self) -> str:
        return f"{self.size >> 20} MiB" + (f" ({self.key})" if self.key else "")


DEFAULT = Longest()


class BadRowError(ValueError):
    """A row that cannot be used."""

    def __init__(self, reason: str, why: str, place: str = "the row") -> None:
        """Build the message from the row's location, `place`, followed by `why`.

        `reason` is a short code by which bad rows are counted.
        """
        super().__init__(f"{place} {why}")
        self.reason = reason
        self.why = why

    def at(self, place: str) -> Self:
        """Return a copy of this error with the row's location filled in."""
        return type(self)(self.reason, self.why, place)


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A raw row of a data file or dataset."""

    source: str
    """The path of the file, or a description of another source."""
    stem: str
    number: int
    """1-based row number."""
    content: Any
    """The row's JSON value, or a `BadRowError` if it cannot be read."""

    @property
    def place(self) -> str:
        return f"{self.source}: row {self.number}"

    @property
    def name(self) -> str:
        """The default ID, for rows without an ID field."""
        return f"{self.stem}-{self.number}"

    @property
    def values(self) -> dict[str, Any]:
        """The row's fields. Raises `BadRowError` if it is unreadable or not an object."""
        if isinstance(self.content, BadRowError):
            raise self.content.at(self.place)
        if not isinstance(self.content, dict):
            kind = "list" if isinstance(self.content, list) else "single value"
            why = f"is a {kind}, expected an object with fields"
            raise BadRowError("not_an_object", why, self.place)
        return self.content


def files_of(location: Location | None, *, key: str = "path", download: bool = True) -> list[Path]:
    """Resolve a path, directory, glob pattern or packaged dataset to a sorted list of files.

    A Hugging Face dataset resolves to its directory, and a generated source (no location) to an
    empty list. Raises `ValueError` if nothing matches or a file cannot be read.
    """
    if location is None:
        return []
    kind, name, revision = location
    if kind == "dataset":
        return [resolve(kind, name, key=key, revision=revision, download=download)]
    pattern = Path(resolve_path(name))
    if any(wildcard in name for wildcard in "*?[") and not pattern.exists():
        files = sorted(Path(pattern.anchor).glob(str(pattern.relative_to(pattern.anchor))))
    elif (path := resolve(kind, name, key=key)).is_dir():
        files = sorted(file for file in path.iterdir() if is_data_file(file))
    else:
        files = [path]
    if not files:
        raise ValueError(f"{key}: found no data file at {name!r}, expected {KNOWN}.")
    if not all(_suffix(file) in SUFFIXES for file in files):
        raise ValueError(f"{key}: {name!r} has an unsupported file type, expected {KNOWN}.")
    for file in files:
        try:
            check_content(file, "data")
        except OSError as error:
            raise ValueError(f"{key}: {file} cannot be read: {error.strerror}") from None
    return files


def stems_of(files: Sequence[Path]) -> list[str]:
    """Return each file's prefix for default row IDs: its stem, or folder and name if ambiguous."""
    counts = Counter(map(_stem, files))
    return [
        _stem(file) if counts[_stem(file)] == 1 else f"{file.parent.name}-{file.name}"
        for file in files
    ]


def read_rows(
    file: Path, longest: Longest = DEFAULT, wanted: set[int] | None = None, stem: str = ""
) -> Iterator[Row]:
    """Stream the rows of a file, or only those whose 1-based numbers are in `wanted`.

    Default row IDs start with `stem`, or with the file's stem if that is empty. An unreadable row
    is yielded with a `BadRowError` as its content. Raises `ValueError` if the rest of the file
    cannot be read.
    """
    number = 0
    try:
        for number, content in _reader(file)(file, longest, wanted):
            if wanted is None or number in wanted:
                content = _check_unicode(content)
                stem = stem or _stem(file)
                yield Row(source=str(file), stem=stem, number=number, content=content)
    except (OSError, UnicodeError) as error:
        raise ValueError(f"{file}: row {number + 1} cannot be read: {error}") from None


def read_all(files: Sequence[Path], longest: Longest = DEFAULT) -> Iterator[Row]:
    """Stream the rows of several files, in order."""
    pairs = zip(files, stems_of(files), strict=True)
    return chain.from_iterable(read_rows(file, longest, stem=stem) for file, stem in pairs)


def count_rows(file: Path, longest: Longest = DEFAULT) -> int:
    """Return the number of the file's last row. For Parquet, only the footer is read."""
    if file.suffix == ".parquet":
        return int(_parquet_file(file).metadata.num_rows)
    if _reader(file) is _json_lines:
        return max((number for number, _ in _lines(file, longest)), default=0)
    return max((row.number for row in read_rows(file, longest)), default=0)


def _check_unicode(content: Any) -> Any:
    """Return `content`, or a `BadRowError` if it cannot be encoded as UTF-8."""
    try:
        json.dumps(content, ensure_ascii=False, default=str).encode()
    except UnicodeEncodeError as error:
        code = ord(error.object[error.start])
        why = f"contains the unpaired Unicode surrogate {code:#x}"
        if 0xDC80 <= code <= 0xDCFF:  # `surrogateescape` maps undecodable bytes to this range.
            why = (
                f"is not UTF-8: found the byte {code - 0xDC00:#x}; save the file as UTF-8, or "
                "convert a Windows file with `iconv -f cp1252 -t utf-8`"
            )
        return BadRowError("not_unicode", why)
    return content


def is_data_file(file: Path) -> bool:
    """Return whether a file name denotes a data file, excluding `megadistill prepare`'s cards."""
    return _suffix(file) in SUFFIXES and not file.name.endswith(".card.json")


def _suffix(file: Path) -> str:
    """Return the file's suffix, ignoring a compression suffix."""
    return Path(file.stem).suffix if file.suffix in COMPRESSED else file.suffix


def _stem(file: Path) -> str:
    return Path(file.stem).stem if file.suffix in COMPRESSED else file.stem


def _reader(file: Path) -> Any:
    """Return the reader function for the file's format."""
    suffix = _suffix(file)
    if suffix not in SUFFIXES or (suffix == ".parquet" and file.suffix in COMPRESSED):
        raise ValueError(f"{file}: unsupported file type, expected {KNOWN}.")
    if suffix == ".json":
        return _array if _is_array(file) else _json_lines
    return {".parquet": _parquet, ".csv": _csv, ".jsonl": _json_lines}[suffix]


def _open_text(file: Path, newline: str = "\n") -> TextIO:
    """Open a file as text. Undecodable bytes are read as lone surrogates."""
    stream: io.BufferedReader
    if file.suffix in COMPRESSED:
        import pyarrow as pa  # noqa: PLC0415 - slow to import

        stream = io.BufferedReader(pa.input_stream(str(file), compression="detect"))
    else:
        stream = file.open("rb")
    is_utf16 = stream.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding = "utf-16" if is_utf16 else "utf-8-sig"
    return io.TextIOWrapper(stream, encoding, errors="surrogateescape", newline=newline)


def _is_array(file: Path) -> bool:
    """Return whether the file holds one JSON array, as opposed to one value per line."""
    with _open_text(file) as stream:
        while (character := stream.read(1)).isspace():
            pass
    return character == "["


def _lines(file: Path, longest: Longest) -> Iterator[tuple[int, str]]:
    """Yield the non-blank lines with their numbers, never reading more than the length limit."""
    with _open_text(file) as stream:
        number = 0
        while line := stream.readline(longest.size + 1):
            number += 1
            if len(line) > longest.size:
                raise ValueError(f"{file}: row {number} is longer than {longest}")
            if line.strip():
                yield number, line


def _json_lines(file: Path, longest: Longest, wanted: set[int] | None) -> _Rows:
    for number, line in _lines(file, longest):
        if wanted is None or number in wanted:
            yield number, _parse_json(line)


def _parse_json(line: str) -> Any:
    try:
        return json.loads(line)
    except (ValueError, RecursionError) as error:
        why = (
            f"is not JSON: {error}; expected one JSON value per line, or a single array in a "
            ".json file"
        )
        return BadRowError("not_json", why)


def _array(file: Path, _longest: Longest, _wanted: set[int] | None) -> _Rows:
    """Stream the elements of a JSON array."""
    import ijson  # noqa: PLC0415 - rarely needed

    number = 0
    with _open_text(file) as stream:
        # ijson expects UTF-8 bytes.
        encoded = SimpleNamespace(
            read=lambda size: stream.read(size).encode("utf-8", "surrogateescape")
        )
        try:
            for number, values in enumerate(ijson.items(encoded, "item", use_float=True), start=1):
                yield number, values
        except (ijson.JSONError, UnicodeDecodeError) as error:
            raise ValueError(f"{file}: row {number + 1} is not JSON: {error}") from None


def _csv(file: Path, longest: Longest, _wanted: set[int] | None) -> _Rows:
    previous_limit = csv.field_size_limit(longest.size)
    number = 0
    with _open_text(file, newline="") as stream:
        reader = csv.DictReader(_limited_lines(stream, longest), strict=True)
        try:
            names = [name for name in reader.fieldnames or () if name.strip()]
            if duplicate := next((name for name in names if names.count(name) > 1), None):
                raise ValueError(
                    f"{file}: has two columns named {duplicate!r}. Rename or remove one of them."
                )
            for number, cells in enumerate(reader, start=1):
                yield number, _row_of_cells(cells)
        except csv.Error as error:
            is_too_long = "limit" in str(error)
            why = f"is longer than {longest}" if is_too_long else f"is not valid CSV: {error}"
            raise ValueError(f"{file}: row {number + 1} {why}") from None
        finally:
            # The limit applies to the whole process, so a lower one would break other CSV readers.
            csv.field_size_limit(max(previous_limit, longest.size))


def _limited_lines(stream: TextIO, longest: Longest) -> Iterator[str]:
    while line := stream.readline(longest.size + 1):
        if len(line) > longest.size:
            raise csv.Error("line larger than limit")
        yield line


def _row_of_cells(cells: dict[Any, Any]) -> dict[str, Any] | BadRowError:
    """Drop blank cells after the last column. Any other extra cell makes the row bad."""
    if any(cell.strip() for cell in cells.pop(None, ())):
        why = (
            f"has more cells than the header, {list(cells)}; separate cells with commas, and quote "
            "any cell that contains one"
        )
        return BadRowError("too_many_cells", why)
    return cells


def _parquet(file: Path, _longest: Longest, wanted: set[int] | None) -> _Rows:
    """Stream a Parquet file's rows, skipping the row groups that contain no wanted row."""
    import pyarrow as pa  # noqa: PLC0415 - slow to import

    opened = _parquet_file(file)
    first = 1
    for group in range(opened.metadata.num_row_groups):
        numbers = range(first, first + opened.metadata.row_group(group).num_rows)
        first = numbers.stop
        if wanted is not None and wanted.isdisjoint(numbers):
            continue
        batches = opened.iter_batches(batch_size=256, row_groups=[group])
        rows = (batch.slice(index, 1) for batch in batches for index in range(batch.num_rows))
        try:
            for number, row in zip(numbers, rows, strict=True):
                if wanted is None or number in wanted:
                    yield number, row.to_pylist()[0]
        except pa.ArrowException as error:
            raise OSError(error) from None


def _parquet_file(file: Path) -> Any:  # pyarrow has no types
    import pyarrow as pa  # noqa: PLC0415 - slow to import
    import pyarrow.parquet as pq  # noqa: PLC0415

    try:
        return pq.ParquetFile(file)
    except (pa.ArrowException, OSError) as error:
        raise ValueError(f"{file}: not a valid Parquet file: {error}") from None
