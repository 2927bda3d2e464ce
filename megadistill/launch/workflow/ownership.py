"""The lock that lets only one process at a time write to a workflow's directory."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.locks import held_lock
from megadistill.launch.workflow.records import LOCK
from megadistill.launch.workflow.shards import caller_shard

LOCK_WAIT_S = 2.0
"""How long to wait for the lock, which `status` takes for a moment to see whether it is free."""
JOB_LOCK_WAIT_S = 120.0
"""How long a job waits for the lock, since a rerun of the command may be submitting."""

_held: ContextVar[frozenset[Path]] = ContextVar("held", default=frozenset())


@contextmanager
def sole_writer(root: Path) -> Iterator[None]:
    """Create the directory, and keep other commands out of it during the block, which may nest.

    Raises `ValueError` if another command is working in it.
    """
    real_path = root.resolve()
    if real_path in _held.get():
        yield
        return
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    (root / LOCK).parent.mkdir(exist_ok=True)
    busy = (
        f"{root}: another process is working in this directory. Follow it with `megadistill "
        f"status {shell_word(root)}`, stop it with `megadistill cancel`, or use another directory."
    )
    with held_lock(root / LOCK, JOB_LOCK_WAIT_S if caller_shard() else LOCK_WAIT_S, lambda: busy):
        token = _held.set(_held.get() | {real_path})
        try:
            yield
        finally:
            _held.reset(token)
