"""A large file that is written once, past the page cache, and summed on its way.

Filling the cache with a checkpoint that nobody reads took seven times the processor time of writing it
directly, and pushes out the models that a restart does read.
"""

import errno
import fcntl
import io
import mmap
import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

BLOCK_BYTES = 16 << 20
"""Of one write: a multiple of every disk's blocks, and of usual stripes of a parallel file system."""


class DirectFile(io.RawIOBase):
    """A new file for writing from start to end, with `O_DIRECT` where its file system allows that."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb", buffering=0)
        # Mapped memory begins at a page, as direct writes need.
        self._block = memoryview(mmap.mmap(-1, BLOCK_BYTES, flags=mmap.MAP_PRIVATE))
        self._size = self._crc32 = 0
        with suppress(OSError):  # the file system has no such thing
            fcntl.fcntl(self._file, fcntl.F_SETFL, os.O_DIRECT)

    def tell(self) -> int:
        """Bytes that it was given so far."""
        return self._size

    def write(self, data: Any) -> int:  # whatever has a buffer
        """Append all of `data`; raises `OSError` as a file does."""
        rest = whole = memoryview(data).cast("B")
        while rest:
            used = self._size % BLOCK_BYTES
            count = min(len(rest), BLOCK_BYTES - used)
            self._block[used : used + count], rest = rest[:count], rest[count:]
            self._size += count
            if used + count == BLOCK_BYTES:
                self._put(self._block)
        return len(whole)

    def finish(self) -> str:
        """Write the rest and wait for the disk; returns the content's CRC-32 in eight hexadecimal digits."""
        self._put(self._block[: self._size % BLOCK_BYTES])
        os.fsync(self._file)
        return f"{self._crc32:08x}"

    def close(self) -> None:
        """What was not finished is lost."""
        self._file.close()
        super().close()

    def _put(self, part: memoryview) -> None:
        self._crc32 = zlib.crc32(part, self._crc32)
        while part:
            try:
                count = self._file.write(part)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                # No whole blocks, as at the end: the rest goes through the cache.
                fcntl.fcntl(self._file, fcntl.F_SETFL, 0)
                count = self._file.write(part)
            part = part[count:]
