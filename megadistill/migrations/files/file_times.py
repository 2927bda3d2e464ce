"""Lets a migration rewrite a file whose modification time has a meaning."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def keeping_times(*files: Path) -> Iterator[None]:
    """Restore the times of the files that exist, when the block ends."""
    before = {file: file.stat() for file in files if file.exists()}
    try:
        yield
    finally:
        for file, status in before.items():
            os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
