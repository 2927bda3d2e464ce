"""Reads Parquet files, and the Arrow files that the `datasets` library saves."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from json import JSONDecodeError
from pathlib import Path
from typing import Any

from megadistill.data.readers import limits
from megadistill.data.readers.class_labels import class_names, with_class_names
from megadistill.data.readers.limits import Longest
from megadistill.data.readers.literals import parse_json
from megadistill.data.readers.raw_rows import BadRowError, Contents

BATCH_ROWS = 256
MAX_BATCHES = 16
"""The most reads of a row group, each of which copies its dictionaries of all strings so far."""
VALUE_BYTES = 8
"""The least memory that a value takes once it is converted to Python."""
Arrow = Any  # pyarrow has no type annotations


def read_parquet(
    file: Path, longest: Longest, wanted: set[int] | None, fields: Collection[str] | None = None
) -> Contents:
    """Stream a Parquet file's rows, skipping the row groups that contain no wanted row.

    With `fields`, the other columns are left out.
    """
    groups = _row_groups(file)
    opened = _open_parquet(file, _dictionary_columns(groups))
    names = [name for name in opened.schema_arrow.names if fields is None or name in fields]
    first = 1
    for index, group in enumerate(groups):
        numbers = range(first, first + group.num_rows)
        first = numbers.stop
        if numbers and (wanted is None or not wanted.isdisjoint(numbers)):
            stored = _check_group(file, group, numbers, longest)
            # The declared sizes do not bound strings that share their prefixes.
            is_bounded = not any("DELTA_BYTE_ARRAY" in c.encodings for c in _columns(group))
            size = max(BATCH_ROWS, group.num_rows // MAX_BATCHES if is_bounded else 0)
            batches = opened.iter_batches(
                size, [index], None if fields is None else names, use_threads=False
            )
            batches = _complete(batches, group.num_rows)
            yield from _rows(file, batches, numbers.start, stored, longest, wanted)


def count_parquet(file: Path) -> int:
    """Return the number of rows, from the file's footer."""
    return int(_open_parquet(file).metadata.num_rows)


def check_footer(file: Path, longest: Longest) -> None:
    """Apply the limits to the sizes that a Parquet file declares, without reading its rows."""
    first = 1
    for group in _row_groups(file):
        if group.num_rows:
            _check_group(file, group, range(first, first + group.num_rows), longest)
        first += group.num_rows


def read_arrow(file: Path, longest: Longest, wanted: set[int] | None) -> Contents:
    """Stream the rows of an Arrow file, in the streaming or the random-access format."""
    return _rows(file, _arrow_batches(file), 1, file.stat().st_size, longest, wanted)


def _arrow_batches(file: Path) -> Iterator[Arrow]:
    import pyarrow as pa  # noqa: PLC0415 - slow to import

    with pa.OSFile(str(file)) as stream:
        is_random_access = stream.read(6) == b"ARROW1"
        stream.seek(0)
        if is_random_access:
            reader = pa.ipc.open_file(stream)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = pa.ipc.open_stream(stream)
        yield from batches


def _open_parquet(file: Path, dictionary_columns: list[str] | None = None) -> Arrow:
    import pyarrow as pa  # noqa: PLC0415 - slow to import
    import pyarrow.parquet as pq  # noqa: PLC0415

    try:
        # pyarrow aborts the process if `RowGroupMetaData.column` meets damaged metadata, but raises
        # `OSError` if it meets them while it plans a buffered read. The file is closed first, so
        # that this read ends with `ArrowInvalid` before it fetches any data.
        with pa.OSFile(str(file)) as stream:
            trial = pq.ParquetFile(stream, pre_buffer=True)
        with suppress(pa.ArrowInvalid):
            next(trial.iter_batches(use_threads=False), None)
        opened = pq.ParquetFile(file, metadata=trial.metadata, read_dictionary=dictionary_columns)
    except (pa.ArrowException, OSError, KeyError, UnicodeError) as error:
        raise ValueError(f"{file}: not a valid Parquet file: {error}") from None
    limits.check_row_count(file, opened.metadata.num_rows, file.stat().st_size)
    return opened


def _row_groups(file: Path) -> list[Arrow]:
    metadata = _open_parquet(file).metadata
    groups = [metadata.row_group(index) for index in range(metadata.num_row_groups)]
    if sum(group.num_rows for group in groups) < metadata.num_rows:
        raise ValueError(f"{file}: not a valid Parquet file: its footer's counts of rows disagree")
    return groups


def _complete(batches: Iterable[Arrow], num_rows: int) -> Iterator[Arrow]:
    """Pass on a row group's batches. pyarrow silently ends them early if a column is too short."""
    for batch in batches:
        num_rows -= batch.num_rows
        yield batch
    if num_rows:
        raise OSError("its row group does not have the number of rows that the footer declares")


def _columns(group: Arrow) -> list[Arrow]:
    return [group.column(index) for index in range(group.num_columns)]


def _dictionary_columns(groups: list[Arrow]) -> list[str]:
    """List the columns that store repeated strings once, to be measured before they are copied."""
    columns = [column for group in groups for column in _columns(group)]
    unsupported = {c.path_in_schema for c in columns if "DELTA" in "".join(c.encodings)}
    paths = {c.path_in_schema for c in columns if c.has_dictionary_page}
    return sorted(paths - unsupported)


def _check_group(file: Path, group: Arrow, numbers: range, longest: Longest) -> int:
    """Check a row group's declared sizes before it is decompressed. Return its stored size."""
    columns = _columns(group)
    stored: int = sum(column.total_compressed_size for column in columns)
    size = sum(column.total_uncompressed_size for column in columns)
    if size > _most_bytes(longest) * len(numbers):
        why = limits.too_long(longest).why
        raise ValueError(f"{file}: row {numbers[0]}, or another in its row group, {why}")
    size += VALUE_BYTES * sum(column.num_values for column in columns)
    limits.check_expansion(file, size, stored, limits.expansion_allowance(longest))
    return stored


def _most_bytes(longest: Longest) -> int:
    """Return a size that no row within the limits exceeds, at four bytes per character."""
    return 4 * longest.size + VALUE_BYTES * limits.MAX_VALUES


def _rows(
    file: Path,
    batches: Iterable[Arrow],
    first: int,
    stored: int,
    longest: Longest,
    wanted: set[int] | None,
) -> Contents:
    """Convert the wanted rows of the batches, whose first row has the number `first`."""
    import pyarrow as pa  # noqa: PLC0415 - slow to import

    total = 0
    try:
        for batch in _slices(batches):
            size, _ = _measure(batch.columns)
            total += size
            limits.check_expansion(file, total, stored, limits.expansion_allowance(longest))
            encoded = [field for field in batch.schema if "arrow.json" in str(field.type)]
            names = class_names(batch.schema)
            is_large = size > limits.MAX_VALUES
            for index in range(batch.num_rows):
                if wanted is None or first + index in wanted:
                    row = batch.slice(index, 1)
                    content = _convert(row, encoded, longest, is_large=is_large)
                    yield first + index, with_class_names(content, names)
            first += batch.num_rows
    except MemoryError:
        raise
    except (pa.ArrowException, OverflowError) as error:
        raise OSError(error) from None
    except KeyError as error:  # pyarrow has no Python class for some types, such as intervals.
        raise OSError(f"a column has the unsupported Arrow type {error}") from None


def _slices(batches: Iterable[Arrow]) -> Iterator[Arrow]:
    for batch in batches:
        batch.validate(full=True)  # Wrong offsets or dictionary indices would crash the process.
        yield from (batch.slice(i, BATCH_ROWS) for i in range(0, batch.num_rows, BATCH_ROWS))


def _convert(row: Arrow, encoded: list[Arrow], longest: Longest, *, is_large: bool) -> Any:
    """Convert a batch of one row to Python, unless it is past a limit.

    `encoded` lists the fields that have JSON text in them.
    """
    if is_large:
        size, num_values = _measure(row.columns)
        if num_values > limits.MAX_VALUES:
            return limits.too_many_values()
        if size > _most_bytes(longest):
            return limits.too_long(longest)
    values = row.to_pylist()[0]
    try:
        return values | {f.name: _decode_json(values[f.name], f.type) for f in encoded}
    except BadRowError as error:
        return error


def _decode_json(value: Any, kind: Arrow) -> Any:
    """Parse the values of Arrow's JSON type, which `datasets` uses where rows differ in type."""
    if isinstance(value, dict):
        return {key: _decode_json(item, kind.field(key).type) for key, item in value.items()}
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_decode_json(item, kind.value_type) for item in value]
    if isinstance(value, str) and getattr(kind, "extension_name", "") == "arrow.json":
        with suppress(JSONDecodeError):
            return parse_json(value)
    return value


def _measure(arrays: Iterable[Arrow]) -> tuple[int, int]:
    """Return the arrays' bytes, counting each use of a repeated string, and their values."""
    import pyarrow as pa  # noqa: PLC0415 - slow to import

    size = 0
    num_values = 0
    pending = list(arrays)
    while pending:
        array = pending.pop()
        if isinstance(array, pa.ExtensionArray):
            pending.append(array.storage)
            continue
        num_values += len(array)
        if isinstance(array, pa.StructArray):
            pending += array.flatten()
        elif isinstance(array, pa.MapArray):
            start, end = array.offsets[0].as_py(), array.offsets[-1].as_py()
            pending.append(array.values[start:end])
        elif pa.types.is_nested(array.type) and hasattr(array, "flatten"):
            pending.append(array.flatten())
        elif isinstance(array, pa.DictionaryArray):
            if array.type.value_type in (pa.string(), pa.large_string(), pa.binary()):
                size += _string_bytes(array.dictionary, array.indices)
        else:
            size += array.nbytes
    return size + VALUE_BYTES * num_values, num_values


def _string_bytes(strings: Arrow, indices: Arrow) -> int:
    """Add up the lengths of the strings at `indices`, without copying or visiting any string."""
    import numpy as np  # noqa: PLC0415 - slow to import

    if not len(strings):
        return 0
    width = np.int64 if str(strings.type).startswith("large") else np.int32
    offsets = np.frombuffer(strings.buffers()[1], width, strings.offset + len(strings) + 1)
    positions = strings.offset + indices.drop_null().to_numpy().astype(np.int64)
    return int((offsets[positions + 1] - offsets[positions]).sum())
