"""A write-once file that bypasses the page cache and computes its CRC-32 while it is written.

Writing a checkpoint through the page cache took seven times as much CPU time, and it evicts the
model files that a restart reads.
"""

import errno
import fcntl
import io
import mmap
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint.filesystem import FileSystem

BLOCK_BYTES = 16 << 20
"""The size of one write: a multiple of all disk block sizes and of common file system stripes."""


class DirectFile(io.RawIOBase):
    """A new file for sequential writing, which uses `O_DIRECT` if the file system supports it."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb", buffering=0)
        # Direct writes need page-aligned memory, which mmap provides.
        self._block = memoryview(mmap.mmap(-1, BLOCK_BYTES, flags=mmap.MAP_PRIVATE))
        self._size = self._crc32 = 0
        with suppress(OSError):  # The file system does not support O_DIRECT.
            fcntl.fcntl(self._file, fcntl.F_SETFL, os.O_DIRECT)

    def tell(self) -> int:
        """Return the number of bytes passed to `write` so far."""
        return self._size

    def write(self, data: Any) -> int:  # Any object with the buffer protocol.
        """Append all of `data`, and raise `OSError` if writing fails."""
        remaining = view = memoryview(data).cast("B")
        while remaining:
            used = self._size % BLOCK_BYTES
            count = min(len(remaining), BLOCK_BYTES - used)
            self._block[used : used + count] = remaining[:count]
            remaining = remaining[count:]
            self._size += count
            if used + count == BLOCK_BYTES:
                self._put(self._block)
        return len(view)

    @property
    def crc32(self) -> str:
        """The closed file's CRC-32, as eight hexadecimal digits."""
        return f"{self._crc32:08x}"

    def close(self) -> None:
        """Flush, sync and close the file."""
        if self.closed:
            return
        super().close()
        with self._file:
            self._put(self._block[: self._size % BLOCK_BYTES])
            os.fsync(self._file)

    def _put(self, part: memoryview) -> None:
        self._crc32 = zlib.crc32(part, self._crc32)
        while part:
            try:
                count = self._file.write(part)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                # O_DIRECT rejects partial blocks, such as the last, so use the page cache now.
                fcntl.fcntl(self._file, fcntl.F_SETFL, 0)
                count = self._file.write(part)
            part = part[count:]


class DirectFileSystem(FileSystem):
    """A file system for PyTorch's checkpoint writer that creates `DirectFile`s."""

    def __init__(self) -> None:
        self.crc32: dict[str, str] = {}
        """The CRC-32 of each finished file, by name."""

    @contextmanager
    def create_stream(self, path: str | os.PathLike[str], mode: str) -> Iterator[io.IOBase]:
        """Open a new file for writing, and record its checksum when it is complete."""
        assert mode == "wb"
        with DirectFile(Path(path)) as stream:
            yield stream
        self.crc32[Path(path).name] = stream.crc32
