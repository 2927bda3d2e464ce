"""Streams rows from data files of any supported type. `data.rows` interprets their contents."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from pathlib import Path

from megadistill.config.rows import Location, Split
from megadistill.data.readers import limits, paths
from megadistill.data.readers.columnar import count_parquet, read_arrow, read_parquet
from megadistill.data.readers.delimited import read_delimited
from megadistill.data.readers.header import SecondLevel, repeats_header
from megadistill.data.readers.json_text import count_json, read_json
from megadistill.data.readers.limits import DEFAULT, Longest
from megadistill.data.readers.paths import (
    COMPRESSED,
    KNOWN,
    SUFFIXES,
    files_of,
    is_data_file,
    split_files,
    stems_of,
)
from megadistill.data.readers.raw_rows import BadRowError, Contents, Row
from megadistill.data.readers.splits import SplitFilter
from megadistill.data.readers.text import check_start
from megadistill.data.readers.workbook import read_workbook

__all__ = [
    "COMPRESSED",
    "DEFAULT",
    "KNOWN",
    "SUFFIXES",
    "BadRowError",
    "Longest",
    "Row",
    "count_rows",
    "files_of",
    "is_data_file",
    "read_all",
    "read_rows",
    "read_split",
    "split_files",
    "stems_of",
]

_Reader = Callable[[Path, Longest, set[int] | None], Contents]
"""Yields a file's rows. It may leave out those whose numbers are not in the given set."""
_READERS: dict[str, _Reader] = {
    **dict.fromkeys(paths.JSON, read_json),
    **dict.fromkeys((*paths.DELIMITED, ".txt"), read_delimited),
    **dict.fromkeys(paths.WORKBOOKS, read_workbook),
    ".parquet": read_parquet,
    ".arrow": read_arrow,
}


def read_rows(
    file: Path,
    longest: Longest = DEFAULT,
    wanted: set[int] | None = None,
    stem: str = "",
    *,
    is_lenient: bool = False,
) -> Iterator[Row]:
    """Stream the rows of a file, or only those whose 1-based numbers are in `wanted`.

    Default row IDs start with `stem`, or with the file's stem if that is empty. An unreadable row
    is yielded with a `BadRowError` as its content. Raises `ValueError` if the rest of the file
    cannot be read, or if a table's header has two levels and the work is not lenient.
    """
    read = _reader(file)
    stem = stem or paths.stem_of(file)
    number = 0
    try:
        stored = file.stat().st_size
        check_start(file, longest)
        for number, content in read(file, longest, wanted):
            limits.check_row_count(file, number, stored)
            if isinstance(content, SecondLevel) and not is_lenient:
                raise ValueError(
                    f"{file}: row {number} fills a column that has no name, as the second level of "
                    "a header does. Keep one header row, and name every column in it."
                )
            if (wanted is None or number in wanted) and not repeats_header(content):
                content = limits.checked(content, longest)
                yield Row(source=str(file), stem=stem, number=number, content=content)
    except BadRowError as error:
        raise ValueError(f"{file}: row {number + 1} {error.why}") from None
    except MemoryError:
        raise ValueError(
            f"{file}: row {number + 1} does not fit in memory. The limit for a row is {longest}."
        ) from None
    except (OSError, UnicodeError) as error:
        raise ValueError(f"{file}: row {number + 1} cannot be read: {error}") from None


def read_all(
    files: Sequence[Path], longest: Longest = DEFAULT, *, is_lenient: bool = False
) -> Iterator[Row]:
    """Stream the rows of several files, in order."""
    pairs = zip(files, stems_of(files), strict=True)
    return chain.from_iterable(
        read_rows(file, longest, stem=stem, is_lenient=is_lenient) for file, stem in pairs
    )


def read_split(
    name: str,
    split: Split,
    *,
    all_splits: bool = False,
    by_column: bool = True,
    key: str = "path",
    is_lenient: bool = False,
) -> Iterator[Row]:
    """Stream the rows of one split from a file, a directory or a pattern.

    Without `by_column`, only the names of the files count.
    """
    files = files_of(Location("data", name), key=key, split=split)
    if all_splits:
        return read_all(files, is_lenient=is_lenient)
    stems = dict(zip(files, stems_of(files), strict=True))  # Other splits do not change row IDs.
    chosen = split_files(name, split, key=key)

    def read() -> Iterator[Row]:
        return chain.from_iterable(
            read_rows(file, stem=stems[file], is_lenient=is_lenient) for file in chosen
        )

    return filter(SplitFilter(read, split).keeps, read()) if by_column else read()


def count_rows(file: Path, longest: Longest = DEFAULT) -> int:
    """Return the number of the file's last row. Parquet and JSON Lines are not parsed for it."""
    read = _reader(file)
    if read is read_parquet:
        return count_parquet(file)
    try:
        if read is read_json and (count := count_json(file, longest)) is not None:
            return count
    except OSError, UnicodeError, MemoryError:
        pass  # `read_rows` reports it with the row's number.
    return max((row.number for row in read_rows(file, longest)), default=0)


def _reader(file: Path) -> _Reader:
    if (read := _READERS.get(paths.suffix_of(file))) is None:
        raise ValueError(f"{file}: unsupported file type, expected {KNOWN}.")
    return read
