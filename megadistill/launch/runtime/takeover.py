"""Lets a requeued job take over from an earlier start of it that Slurm was unable to end.

A node that is cut off from the controller keeps running, and may still reach the file system. Slurm
restarts the job on other nodes meanwhile. Two files in a directory of the job's work settle this:

    job-7.restarts   the restart count of job 7's latest start; earlier starts exit when it rises
    job-7.lock       held by the first node of a start, so that the next one can wait for its end
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.locks import held_lock, is_locked
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import STOPPED, StopRequest

POLL_S = 2.0
WAIT_S = 240.0
"""How long to wait for the earlier start's lock. A file server needs minutes to release the locks
of a client that it has lost. The other nodes wait for the first one for 300 seconds.
"""


@contextmanager
def take_over(
    directory: Path, job_id: str, restarts: int, stop: StopRequest, *, leads: bool
) -> Iterator[bool]:
    """End this process if Slurm starts its job again during the block.

    The node that `leads` first ends the job's earlier starts, and waits for them. If `stop` cuts
    that wait short, this yields False: the block must start no work, and the other nodes exit
    after it.
    """
    file = directory / f"job-{job_id}.restarts"
    finished = threading.Event()

    def watch(initial: int) -> None:
        while not finished.wait(POLL_S):
            # An unchanged count may be that of another job, since Slurm reuses IDs.
            if (latest := _read_count(file)) > restarts and latest != initial:
                with suppress(OSError):
                    say(f"Job {job_id} was stopped or restarted elsewhere, so this process exits.")
                os._exit(STOPPED)  # Saving would race with that start. The children die with us.

    if leads:
        _write_count(file, restarts)
    watcher = threading.Thread(target=watch, args=(_read_count(file),), daemon=True)
    watcher.start()
    may_work = True
    with ExitStack() as stack:
        stack.callback(finished.set)
        if leads:
            lock = file.with_suffix(".lock")
            with suppress(ValueError, OSError):  # The work's own locks report a holder that stays.
                if restarts and lock.exists() and is_locked(lock):
                    say(f"Waiting up to {WAIT_S:.0f} s for the last start of job {job_id} to end.")
                    _wait_for_release(lock, stop)
                    may_work = stop.reason is None
                stack.enter_context(held_lock(lock, wait_s=0))
        yield may_work
    if not may_work:
        watcher.join()
        _write_count(file, restarts + 1)


def _wait_for_release(lock: Path, stop: StopRequest) -> None:
    deadline = time.monotonic() + WAIT_S
    while stop.reason is None and time.monotonic() < deadline and is_locked(lock):
        time.sleep(POLL_S)


def _write_count(file: Path, count: int) -> None:
    with suppress(OSError):  # The work's own writes report a full disk.
        write_atomic(file, str(count), sync=False)


def _read_count(file: Path) -> int:
    try:
        return int(file.read_text(encoding="utf-8"))
    except OSError, ValueError:
        return 0
