"""Short marks of values and files: the beginning of SHA-256, in sixteen hexadecimal digits."""

import hashlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

NUM_BLOCKS, BLOCK_BYTES = 64, 2**16
"""Of a large file so many blocks are read for its mark, evenly spread."""
WHOLE_BYTES = 1 << 26
"""Up to this size a file that a shard reads counts with every byte."""


def hash_of(parts: Iterable[bytes]) -> str:
    """The mark of some bytes, one after another."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()[:16]


def content_hash(values: Any) -> str:
    """The mark of what JSON (any value) says, independent of the keys' order."""
    return hash_of([json.dumps(values, sort_keys=True, separators=(",", ":")).encode()])


def fingerprint(path: Path) -> str:
    """Identifies the content of a file, or of a directory with the names in it, wherever it lies.

    Not what hidden directories keep of its own past: `.git`, the dates of a download.
    """
    if path.is_dir():
        files = (file for file in path.rglob("*") if file.is_file())
        names = sorted(f for f in files if not _is_hidden(f.relative_to(path).parent))
        return content_hash([[str(f.relative_to(path)), fingerprint(f)] for f in names])
    if (size := path.stat().st_size) > WHOLE_BYTES:
        return f"{size}-{hash_of(_blocks(path))}"
    return hash_of([path.read_bytes()])


def _is_hidden(place: Path) -> bool:
    return any(name.startswith(".") for name in place.parts)


def file_bytes(file: Path) -> Iterator[bytes]:
    """A file's name, its size and blocks spread over it: what the marks of a run are made of."""
    yield f"{file.name} {file.stat().st_size}".encode()
    yield from _blocks(file)


def _blocks(file: Path) -> Iterator[bytes]:
    size = file.stat().st_size
    spread = range(0, size, max(BLOCK_BYTES, size // NUM_BLOCKS))
    with file.open("rb") as stream:
        for place in (*spread, max(0, size - BLOCK_BYTES)):
            stream.seek(place)
            yield stream.read(BLOCK_BYTES)
