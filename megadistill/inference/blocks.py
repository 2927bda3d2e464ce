"""Saves a shard's rows in fixed-size Parquet blocks, so that interrupted work can resume.

Each block is written atomically. Until then, its rows are appended to a journal as they arrive, so
a kill loses none of them.

Each row has a key, the hash of everything it depends on. A shard reuses any saved row with a
matching key, whether it wrote the row itself or a shard from an earlier invocation of the stage
did. Changing the block size or the number of shards, or adding input rows, therefore recomputes
nothing. A failed row is saved without a key and is retried.
"""

import json
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Self

import pyarrow as pa
import pyarrow.parquet as pq

from megadistill.common.utils.atomic import atomic_file, remove_incomplete
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import read_json
from megadistill.inference.staging import FORMAT
from megadistill.launch.workflow.shards import EARLIER, FAILED, FOR_KEY, ShardArguments, ShardFolder

log = logging.getLogger(__name__)

Row = dict[str, Any]
Columns = Mapping[str, Any]
"""Maps each column name to a pyarrow type, or to the name of a primitive one."""
KEY = "key"
JOURNAL = "journal.arrows"
"""The Arrow stream with the rows whose blocks were incomplete when they arrived."""
PROGRESS_S = 5.0
"""Minimum number of seconds between two progress lines in a shard's log."""
EXTENT = {
    "records",
    "rewrites",
    "similarities",
    "items",
    "answers",
    "part",
    "of",
    "block",
    "limit",
    "tau",
    "benchmark",
}
"""Shard arguments that only select which rows to compute. Row keys do not depend on them."""


class RowNamer:
    """Computes a row's key from the shard's arguments and the row's JSON-serializable inputs."""

    def __init__(self, arguments: ShardArguments) -> None:
        settings = arguments.model_dump(mode="json", context=FOR_KEY, exclude=EXTENT)
        self._settings = content_hash([FORMAT, type(arguments).__name__, settings])

    def __call__(self, *content: Any) -> str:
        return content_hash([self._settings, *content])


class Blocks:
    """The rows of one shard, indexed by position and saved in blocks of `size` rows.

    Use it as a context manager, which keeps the journal open.
    """

    def __init__(
        self,
        directory: Path,
        columns: Columns,
        labels: Sequence[Row],
        *,
        size: int,
        is_final: Callable[[Row], bool] | None = None,
    ) -> None:
        """Load the saved rows. `labels` holds each row's `key` and other predetermined columns.

        Saved rows that fail `is_final` are computed again.
        """
        self._is_final = is_final
        self.directory = directory
        self.size = size
        self._labels = labels
        self._columns = {**columns, KEY: "string"}
        self._schema = _schema(self._columns)
        self._journal: BinaryIO | None = None
        self._pending: dict[int, dict[int, Row]] = {}
        self._saved: set[int] = set()
        remove_incomplete(directory)
        (directory / FAILED).unlink(missing_ok=True)
        self._reuse_saved_rows()
        self._reuse_imported_rows()
        self._num_needed = len(self.missing())
        self._num_added = 0
        self._start_time = self._last_log_time = time.monotonic()

    def __enter__(self) -> Self:
        rows = [row for block in self._pending.values() for row in block.values()]
        with atomic_file(self.directory / JOURNAL) as temporary:  # A kill may have torn its end.
            temporary.write_bytes(self._schema.serialize().to_pybytes() + self._serialized(rows))
        self._journal = (self.directory / JOURNAL).open("ab")
        return self

    def __exit__(self, *_: object) -> None:
        assert self._journal is not None
        self._journal.close()
        if not self._pending:
            (self.directory / JOURNAL).unlink()

    def _serialized(self, rows: Sequence[Row]) -> bytes:
        return bytes(pa.RecordBatch.from_pylist(rows, schema=self._schema).serialize())

    def missing(self) -> list[int]:
        """Return the positions that have no row yet, in order."""
        taken = {position for rows in self._pending.values() for position in rows}
        positions = range(len(self._labels))
        return [p for p in positions if p // self.size not in self._saved and p not in taken]

    def add(self, position: int, row: Row, *, failed: bool = False) -> None:
        """Add the row at `position`, and log progress periodically."""
        self._store(position, row, failed=failed)
        if self._journal is not None and position // self.size in self._pending and not failed:
            self._journal.write(self._serialized([self._pending[position // self.size][position]]))
            self._journal.flush()
        self._num_added += 1
        if (now := time.monotonic()) - self._last_log_time >= PROGRESS_S:
            self._last_log_time = now
            remaining = self._num_needed - self._num_added
            eta = timedelta(seconds=round((now - self._start_time) / self._num_added * remaining))
            # An engine generates many rows concurrently, so the first few give a poor estimate.
            suffix = f", ETA {eta}" if 10 * self._num_added >= self._num_needed else ""
            log.info("%d of %d rows%s", len(self._labels) - remaining, len(self._labels), suffix)

    def _store(self, position: int, row: Row, *, failed: bool = False) -> None:
        number = position // self.size
        pending = self._pending.setdefault(number, {})
        assert position not in pending, f"position {position} was added twice"
        pending[position] = {**row, **self._labels[position], **({KEY: None} if failed else {})}
        if len(pending) < min(self.size, len(self._labels) - number * self.size):
            return
        rows = [pending[p] for p in sorted(pending)]
        if any(row[KEY] is None for row in rows):
            (self.directory / FAILED).touch()
        write_rows(self._file(number), rows, self._columns)
        del self._pending[number]
        self._saved.add(number)

    def join(self, name: str) -> None:
        """Concatenate the blocks into one file, and delete them unless some rows need a retry."""
        rows = read_blocks([self.directory])
        assert len(rows) == len(self._labels), f"found {len(rows)} of {len(self._labels)} rows"
        write_rows(self.directory / name, rows, self._columns)
        if not (self.directory / FAILED).exists():
            for file in self.directory.glob("block-*.parquet"):
                file.unlink()

    def _file(self, number: int) -> Path:
        return self.directory / f"block-{number:06d}.parquet"

    def _is_saved(self, number: int) -> bool:
        """Return whether a block's file has exactly its rows, none of which needs a retry."""
        file = self._file(number)
        labels = self._labels[number * self.size : (number + 1) * self.size]
        if _keys_in(file) != [label[KEY] for label in labels]:
            return False
        return self._is_final is None or all(map(self._is_final, read_rows_of(file)))

    def _reuse_saved_rows(self) -> None:
        wanted: dict[str, list[int]] = {}
        for position, label in enumerate(self._labels):
            number = position // self.size
            if position % self.size == 0 and self._is_saved(number):
                self._saved.add(number)
            if number not in self._saved:
                wanted.setdefault(label[KEY], []).append(position)
        for folder in self._folders() if wanted else []:
            files = sorted(folder.glob("*.parquet"))
            useful = (file for file in files if wanted.keys() & set(_keys_in(file)))
            for rows in chain(map(read_rows_of, useful), _read_journal(folder / JOURNAL)):
                for row in filter(self._is_final, rows):
                    for position in wanted.pop(row[KEY], ()):
                        self._store(position, row)

    def _reuse_imported_rows(self) -> None:
        rows = read_json(ShardFolder(self.directory.parent).imported_rows_file) or {}
        for position in self.missing():
            row = rows.get(str(position))
            if row is not None and (self._is_final is None or self._is_final(row)):
                self._store(position, row)

    def _folders(self) -> list[Path]:
        """List the output directories of this shard and of the stage's superseded shards."""
        folders = [self.directory]
        shards = self.directory.parents[1]
        if (file := shards.parent / EARLIER).exists():
            folders += [ShardFolder(shards / key).output for key in json.loads(file.read_text())]
        return folders


def _read_journal(file: Path) -> Iterator[list[Row]]:
    """Yield a journal's batches of rows, up to the first that was not written completely."""
    with suppress(OSError, pa.ArrowInvalid), pa.ipc.open_stream(file.read_bytes()) as reader:
        for batch in reader:
            yield batch.to_pylist()


def _schema(columns: Columns) -> pa.Schema:
    return pa.schema(
        [(name, getattr(pa, t)() if isinstance(t, str) else t) for name, t in columns.items()]
    )


def _keys_in(file: Path) -> list[str | None]:
    """Return the keys of a file's rows, or `[None]` if the file or its key column is missing."""
    if not file.exists() or KEY not in pq.read_schema(file).names:
        return [None]
    keys: list[str | None] = pq.read_table(file, columns=[KEY])[KEY].to_pylist()
    return keys


def part_of[Item](items: Sequence[Item], part: int, of: int) -> Sequence[Item]:
    """Return slice `part` of `of` contiguous slices, whose sizes differ by at most one."""
    return items[len(items) * part // of : len(items) * (part + 1) // of]


def read_blocks(directories: Iterable[Path]) -> list[Row]:
    """Read the rows of finished shards, in order."""
    return [
        row
        for directory in directories
        for file in sorted(directory.glob("block-*.parquet"))
        for row in read_rows_of(file)
    ]


def write_rows(file: Path, rows: Sequence[Row], columns: Columns) -> None:
    """Atomically write a Parquet file that `datasets.load_dataset` can read."""
    table = pa.Table.from_pylist(list(map(dict, rows)), schema=_schema(columns))
    with atomic_file(file) as temporary:
        pq.write_table(table, temporary)


def read_rows_of(file: Path) -> list[Row]:
    """Read all rows of a Parquet file."""
    rows: list[Row] = pq.read_table(file).to_pylist()
    return rows
