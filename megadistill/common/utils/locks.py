"""Exclusive file locks that work across the hosts of a shared file system.

Every lock is an `flock`, which the kernel releases when its process exits. Lock files are never
deleted, because a waiter that has the old file open would then lock a different inode.

On a file system without lock support, acquiring a lock always succeeds and excludes nobody.
`megadistill doctor` warns about that.
"""

import errno
import fcntl
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

POLL_S = 0.1
_ENOTSUPP = 524
"""A code internal to Linux, which `errno` lacks. Cray's DVS returns it from `flock`."""
_LOCKS_UNSUPPORTED = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, _ENOTSUPP)


@contextmanager
def held_lock(
    file: Path,
    wait_s: float = math.inf,
    busy: Callable[[], str] | None = None,
    *,
    best_effort: bool = False,
) -> Iterator[None]:
    """Hold the lock on `file` for the duration of the block, creating the file if needed.

    Args:
        file: The lock file. Its content is discarded.
        wait_s: How long to wait for another holder. The default is to wait indefinitely.
        busy: Builds the error message for a timeout.
        best_effort: See `try_lock`.

    Raises:
        ValueError: Another process still holds the lock after `wait_s` seconds.
    """
    with file.open("w") as stream:
        deadline = time.monotonic() + wait_s
        while not try_lock(stream.fileno(), best_effort=best_effort):
            if time.monotonic() > deadline:
                raise ValueError(busy() if busy else f"{file}: locked by another process")
            time.sleep(POLL_S)
        yield


@contextmanager
def try_lock_directory(directory: Path) -> Iterator[bool]:
    """Lock `directory` for the block without waiting; yield False if it is already locked."""
    handle = os.open(directory, os.O_RDONLY)
    try:
        # A directory can only be opened for reading, and NFS may reject an exclusive lock on such
        # a descriptor with EBADF.
        yield try_lock(handle, best_effort=True)
    finally:
        os.close(handle)


def is_locked(file: Path) -> bool:
    """Return whether the lock on an existing file is held."""
    with file.open("r+") as stream:
        return not try_lock(stream.fileno())


def try_lock(handle: int, *, best_effort: bool = False) -> bool:
    """Lock an open file descriptor without waiting; return False if it is already locked.

    If the file system does not support locks, return True. Any other error is raised, unless
    `best_effort` is set, which suits a caller that can do without the lock.
    """
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if not best_effort and error.errno not in _LOCKS_UNSUPPORTED:
            raise
    return True
