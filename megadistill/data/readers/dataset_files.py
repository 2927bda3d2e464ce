"""Checks a dataset's files before the `datasets` library, which has no limits, converts them.

Text files are checked for row size, nesting and expansion, and Parquet files by their footers. The
other limits apply to the rows that the library returns.
"""

import bz2
import gzip
import io
import lzma
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.data.readers import limits, paths
from megadistill.data.readers.columnar import check_footer
from megadistill.data.readers.delimited import layout_problem
from megadistill.data.readers.files import read_rows
from megadistill.data.readers.limits import DEFAULT
from megadistill.data.readers.raw_rows import BadRowError
from megadistill.data.readers.splits import splits_of_paths

CHUNK = 1 << 20
"""Characters that are checked at a time."""
_STEPS = np.array([(byte in b"[{") - (byte in b"]}") for byte in range(256)])
"""The change in JSON's nesting that each byte causes."""
_IS_MARK = bytes(byte in b'[]{}"\n' for byte in range(256))


def check_files(builder: Any, prompt: str | None) -> None:  # `datasets` has no type annotations
    """Raise `ValueError` if a builder's files are past a limit, or if it would misread a table.

    All splits are checked, because all are converted. `prompt` is the prompt's column, if known.
    """
    config = builder.config
    names = (name for split in (config.data_files or {}).values() for name in split)
    is_converted = Path(builder.cache_dir, "dataset_info.json").is_file()
    for file in filter(Path.is_file, map(Path, names)):
        if not is_converted and builder.name == "parquet":
            check_footer(file, DEFAULT)
        elif not is_converted and builder.name in ("json", "csv", "text"):
            _check_text(file, builder.name == "json", bool(getattr(config, "field", None)))
        if builder.name == "csv":
            _check_table(file, config, prompt)


def check_no_test_files(builder: Any, split: str, directory: Path) -> None:
    """Raise `ValueError` if a training split mixes in files that are named as test data.

    `datasets` knows only some names of splits, and reads all members of an archive together.
    """
    names: list[Path] = []
    for file in map(Path, (builder.config.data_files or {}).get(split, ())):
        name = file.relative_to(directory) if directory in file.parents else Path(file.name)
        if file.suffix.lower() == ".zip" and zipfile.is_zipfile(file):
            with zipfile.ZipFile(file) as archive:
                names += (name / member for member in archive.namelist())
        else:
            names.append(name)
    names = list(filter(paths.is_data_file, names))
    marks = zip(names, splits_of_paths(names), strict=True)
    if tests := [name for name, (kind, _) in marks if kind in ("validation", "test")]:
        raise ValueError(
            f"its split {split!r} includes {tests[0]}, which is named as test data. Read the "
            "training files with `kind: file`, after unpacking any archive, or set `all_splits: "
            "true` in the source to read everything."
        )


def _check_table(file: Path, config: Any, prompt: str | None) -> None:
    is_declared = config.header != "infer" or config.names or config.skiprows or config.comment
    if is_declared or paths.suffix_of(file) not in paths.DELIMITED:
        return
    if problem := layout_problem(file, config.sep, prompt):
        raise ValueError(
            f"{file}: {problem}, which `kind: dataset` does not detect. Read it with `kind: file`."
        )


def _check_text(file: Path, is_json: bool, is_wrapped: bool) -> None:
    """Apply the limits without parsing. With `is_wrapped`, the rows are in a field of an object."""
    # `datasets` reports a damaged archive itself.
    with suppress(OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile):
        try:
            for stream in _streams(file):
                chunks = _chunks(file, stream)
                _check_row_sizes(_json_rows(chunks, is_wrapped) if is_json else _lines(chunks))
        except BadRowError as error:
            is_readable = not is_wrapped and paths.suffix_of(file) in paths.JSON
            if is_readable and error.reason != "too_large":
                for row in read_rows(file):  # This is slower, but finds the row's number.
                    if isinstance(row.content, BadRowError):
                        raise row.content.at(row.place) from None
            raise ValueError(f"{file}: a row {error.why}") from None


def _streams(file: Path) -> Iterator[Any]:
    """Open a file's unpacked content, or each member of a zip archive."""
    import pyarrow as pa  # noqa: PLC0415 - slow to import

    with file.open("rb") as stream:
        start = stream.peek(8)
        if start.startswith(b"PK\x03\x04"):
            with zipfile.ZipFile(stream) as archive:
                names = [name for name in archive.namelist() if paths.is_data_file(Path(name))]
                yield from map(archive.open, names)
        elif start.startswith(b"\x1f\x8b"):
            yield gzip.GzipFile(fileobj=stream)
        elif start.startswith(b"BZh"):
            yield bz2.BZ2File(stream)
        elif start.startswith(b"\xfd7zXZ"):
            yield lzma.LZMAFile(stream)  # noqa: SIM115 - the caller closes it
        elif start.startswith(b"\x28\xb5\x2f\xfd"):
            yield pa.CompressedInputStream(stream, "zstd")
        else:
            yield stream


def _chunks(file: Path, stream: Any) -> Iterator[bytes]:
    """Yield the text with one byte for each character, and apply the limit on expansion."""
    stored = file.stat().st_size
    size = 0
    with io.TextIOWrapper(stream, "utf-8-sig", errors="replace") as text:
        while chunk := text.read(CHUNK):
            size += len(chunk)
            limits.check_expansion(file, size, stored, limits.expansion_allowance(DEFAULT))
            yield chunk.encode("ascii", "replace")


_Boundaries = Iterator[tuple[int, np.ndarray]]
"""Each chunk's length, and the positions in it that lie between rows."""


def _check_row_sizes(chunks: _Boundaries) -> None:
    pending = 0
    for length, boundaries in chunks:
        if pending + (boundaries[0] if boundaries.size else length) > DEFAULT.size:
            raise limits.too_long(DEFAULT)
        pending = length - boundaries[-1] - 1 if boundaries.size else pending + length


def _lines(chunks: Iterator[bytes]) -> _Boundaries:
    for chunk in chunks:
        yield len(chunk), np.flatnonzero(np.frombuffer(chunk, np.uint8) == ord("\n"))


def _json_rows(chunks: Iterator[bytes], is_wrapped: bool) -> _Boundaries:
    """Follow the brackets outside strings. Raises `BadRowError` if they are nested too deeply."""
    outer = 2 if is_wrapped else None  # The levels around a row.
    depth = 0
    num_quotes = 0
    escape = b""
    for chunk in chunks:
        text = (escape + chunk).replace(b"\\\\", b"__").replace(b'\\"', b"__")[len(escape) :]
        escape = b"\\" if text.endswith(b"\\") else b""
        if outer is None:
            outer = int(text.lstrip().startswith(b"["))
        positions = np.flatnonzero(np.frombuffer(text.translate(_IS_MARK), np.bool_))
        marks = np.frombuffer(text, np.uint8)[positions]
        quotes = num_quotes + np.cumsum(marks == ord('"'))
        is_outside = quotes % 2 == 0
        depths = depth + np.cumsum(_STEPS[marks] * is_outside)
        if marks.size:
            if not outer and np.any(marks[~is_outside] == ord("\n")):
                raise BadRowError("not_json", "is not JSON: a string is not closed")
            if depths.max() > outer + limits.MAX_DEPTH:
                raise limits.too_deep()
            depth = depths[-1]
            num_quotes = quotes[-1]
        yield len(text), positions[depths <= outer]
