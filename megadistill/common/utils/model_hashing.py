"""Hashes every byte of a model, since `fingerprint` can miss a change to a few tensors."""

import hashlib
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import WHOLE_BYTES, as_given, content_hash, fingerprint
from megadistill.config import cache_dir

log = logging.getLogger(__name__)

MODEL_FILES = (
    *("*config.json", "*.safetensors", "*.index.json", "*token*", "vocab.*", "merges.txt"),
    *("*.model", "chat_template.*", "additional_chat_templates/*"),
)
"""The files that affect a model's answers. Logs and checkpoints beside them do not."""
THREADS = 8
SLOW_BYTES = 2**31
"""The size of a file above which the user is told that it is being read."""


def exact_hash(model: Path) -> str:
    """Hash a model's directory. The result depends neither on its place nor on its files' times."""
    files = sorted({f for pattern in MODEL_FILES for f in model.glob(pattern) if f.is_file()})
    with ThreadPoolExecutor(THREADS) as pool:
        hashes = zip(files, pool.map(_file_hash, map(as_given, files)), strict=True)
        return content_hash([[file.name, digest] for file, digest in hashes])


def _file_hash(file: Path) -> str:
    """Hash a file. A large one is read only once, until it is modified."""
    status = file.stat()
    if status.st_size <= WHOLE_BYTES:
        return fingerprint(file)
    # A copy can preserve the modification time, but not the change time.
    version = [str(file.resolve()), status.st_size, status.st_mtime_ns, status.st_ctime_ns]
    entry = cache_dir() / "hashes" / content_hash(version)
    with suppress(OSError):
        return entry.read_text(encoding="utf-8")
    if status.st_size > SLOW_BYTES:
        log.warning("Hashing %s, to notice later changes to it.", file)
    with file.open("rb") as stream:
        digest = hashlib.file_digest(stream, "sha256").hexdigest()
    with suppress(OSError):  # The cache may be read-only in a job.
        entry.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(entry, digest)
    return digest
