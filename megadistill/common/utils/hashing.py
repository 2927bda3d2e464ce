"""Short hashes of values and files: the first 16 hexadecimal digits of SHA-256."""

import hashlib
import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import GIVEN_CONFIG

NUM_BLOCKS = 64
"""Number of evenly spaced blocks that are sampled to hash a large file."""
BLOCK_BYTES = 2**16
WHOLE_BYTES = 1 << 26
"""`fingerprint` hashes files up to this size in full. Of larger ones, it samples all but data."""
DATA_SUFFIXES = frozenset(
    (
        *(".jsonl", ".json", ".ndjson", ".csv", ".tsv", ".txt", ".xml", ".xlsx", ".xlsm"),
        *(".parquet", ".arrow", ".feather", ".db", ".sqlite"),
        *(".gz", ".zst", ".zstd", ".bz2", ".xz", ".zip", ".tar"),
    )
)
"""Training changes every part of a weight file, but an edit to a data file can be a single byte."""
MODEL_CONFIGS = ("config.json", "adapter_config.json")
"""The files that mark a model's directory, in which logs and archives are not data."""

_SAMPLES_DATA = ContextVar("samples_data", default=False)


def hash_of(parts: Iterable[bytes]) -> str:
    """Hash the concatenation of `parts`."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()[:16]


def content_hash(values: Any) -> str:
    """Hash a JSON-serializable value, independently of the order of its keys."""
    return hash_of([json.dumps(values, sort_keys=True, separators=(",", ":")).encode()])


def fingerprint(path: Path) -> str:
    """Hash the content of a file, or the relative paths and contents of a directory's files.

    The result does not depend on where `path` is. Hidden subdirectories are skipped because they
    hold history, such as `.git` or download timestamps.
    """
    if path.is_dir():
        files = (file for file in path.rglob("*") if file.is_file())
        visible = sorted(f for f in files if not _is_hidden(f.relative_to(path).parent))
        is_model = any((path / name).is_file() for name in MODEL_CONFIGS)
        with sampled_fingerprints() if is_model else nullcontext():
            hashes = [[str(f.relative_to(path)), fingerprint(as_given(f))] for f in visible]
            return content_hash(hashes)
    is_whole = path.suffix.lower() in DATA_SUFFIXES and not _SAMPLES_DATA.get()
    if (size := path.stat().st_size) > WHOLE_BYTES and not is_whole:
        return f"{size}-{hash_of(_blocks(path))}"
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()[:16]


@contextmanager
def sampled_fingerprints() -> Iterator[None]:
    """Make `fingerprint` sample large data files too, where a full hash is not worth its time."""
    token = _SAMPLES_DATA.set(True)
    try:
        yield
    finally:
        _SAMPLES_DATA.reset(token)


def _is_hidden(relative_path: Path) -> bool:
    return any(name.startswith(".") for name in relative_path.parts)


def weights_fingerprint(model: Path) -> str:
    """Hash the names, sizes and sampled blocks of a model's weight files and its config."""
    files = [*sorted(model.glob("*.safetensors")), *map(as_given, model.glob("config.json"))]
    return hash_of(part for file in files for part in file_bytes(file))


def as_given(file: Path) -> Path:
    """Return the original of a corrected config, so that a correction changes no model's hash."""
    given = file.parent / GIVEN_CONFIG
    return given if file.name == given.name and given.is_file() else file


def file_bytes(file: Path) -> Iterator[bytes]:
    """Yield a file's name, size and sampled blocks, from which a run's input hashes are built."""
    yield f"{file.name} {file.stat().st_size}".encode()
    yield from _blocks(file)


def _blocks(file: Path) -> Iterator[bytes]:
    size = file.stat().st_size
    offsets = range(0, size, max(BLOCK_BYTES, size // NUM_BLOCKS))
    with file.open("rb") as stream:
        for offset in (*offsets, max(0, size - BLOCK_BYTES)):
            stream.seek(offset)
            yield stream.read(BLOCK_BYTES)
