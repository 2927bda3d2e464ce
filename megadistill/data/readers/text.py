"""Opens text files, whatever their encoding and compression, and reads lines of bounded length.

Only UTF-8, UTF-16 and UTF-32 are read. A code page, as in Excel's plain CSV, cannot be detected
reliably.
"""

import io
import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from megadistill.data.readers import limits
from megadistill.data.readers.limits import Longest

COMPRESSED = {".gz": "gzip", ".zst": "zstd"}
ORDINARY_EXPANSION = 30
"""A compressed file that starts by expanding less than this is not unpacked ahead of its rows."""
_BINARY_FORMATS = {
    b"PK\x03\x04": "a zip archive or an Excel workbook; unpack it, or rename it to .xlsx",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook; save it as .xlsx",
    b"\x1f\x8b": "gzip data; add .gz to its name",
    b"\x28\xb5\x2f\xfd": "Zstandard data; add .zst to its name",
    b"PAR1\x15": "a Parquet file; rename it to .parquet",
}
"""File signatures and their descriptions, for errors about a wrong extension."""


class _Decompressed(io.RawIOBase):
    """The content of a compressed file. Reading fails once it has expanded past the limit."""

    def __init__(self, file: Path, longest: Longest) -> None:
        import pyarrow as pa  # noqa: PLC0415 - slow to import

        self._file = file
        self._allowance = limits.expansion_allowance(longest)
        self._stored = pa.OSFile(str(file))
        self._stream = pa.CompressedInputStream(self._stored, COMPRESSED[file.suffix.lower()])
        self._size = 0
        self._lines = 0
        self._is_indented = ".json" in map(str.lower, file.suffixes)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count: int = self._stream.readinto(buffer)
        self._size += count
        stored = self._stored.tell()
        limits.check_expansion(self._file, self._size, stored, self._allowance)
        if not self._is_indented:
            self._lines += bytes(buffer[:count]).count(b"\n")
            limits.check_row_count(self._file, self._lines, stored)
        return count

    def unpack_ahead(self) -> None:
        """Read until the content proves ordinary, or until the limit has been applied to it."""
        while self.read(4 << 20) and self._size <= self._allowance:
            if self._size < ORDINARY_EXPANSION * self._stored.tell():
                return

    def close(self) -> None:
        if hasattr(self, "_stream"):
            self._stream.close()
        super().close()


def check_start(file: Path, longest: Longest) -> None:
    """Check how the start of a compressed file expands, which is faster than reading its rows."""
    if file.suffix.lower() in COMPRESSED:
        # Damage is reported later, with the number of the row.
        with suppress(OSError), _Decompressed(file, longest) as stream:
            stream.unpack_ahead()


def open_text(file: Path, longest: Longest, newline: str = "\n") -> TextIO:
    """Open a file as text. Bytes that are not valid UTF-8 are read as lone surrogates."""
    is_compressed = file.suffix.lower() in COMPRESSED
    stream = io.BufferedReader(_Decompressed(file, longest) if is_compressed else io.FileIO(file))
    try:
        encoding = _encoding(file, stream.peek(8)[:8])
    except OSError, ValueError:
        stream.close()
        raise
    return io.TextIOWrapper(stream, encoding, errors="surrogateescape", newline=newline)


def _encoding(file: Path, start: bytes) -> str:
    """Name the Unicode encoding of a text. Raises `ValueError` for a known binary format."""
    for signature, found in _BINARY_FORMATS.items():
        if start.startswith(signature):
            raise ValueError(f"{file}: expected text, but found {found}.")
    return json.detect_encoding(start)


def lines_of(stream: TextIO, longest: Longest) -> Iterator[str]:
    """Yield the stream's lines. Raises `BadRowError` instead of reading past the size limit."""
    while line := stream.readline(longest.size + 1):
        if len(line) > longest.size:
            raise limits.too_long(longest)
        yield line
