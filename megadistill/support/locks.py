"""Locks of files, by which one process at a time works on something, on whatever host."""

import errno
import fcntl
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

POLL_S = 0.1


@contextmanager
def held_lock(file: Path, wait_s: float, busy: Callable[[], str]) -> Iterator[None]:
    """Hold the lock of a file; the kernel drops it with the process.

    Raises `ValueError` with what `busy` says when somebody else has it for `wait_s` seconds.
    """
    with file.open("w") as lock:
        deadline = time.monotonic() + wait_s
        while not try_lock(lock.fileno()):
            if time.monotonic() > deadline:
                raise ValueError(busy())
            time.sleep(POLL_S)
        yield


def is_locked(file: Path) -> bool:
    """Whether somebody holds the lock of a file."""
    with file.open("r+") as stream:
        return not try_lock(stream.fileno())


def try_lock(handle: int) -> bool:
    """False when somebody else has the lock; True also where the file system knows no locks."""
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
            raise
    return True
