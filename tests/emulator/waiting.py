"""Which NCCL ranks are waiting for another rank, and so spinning on their GPUs. Needs no torch.

A rank waits if it has entered a collective that a rank it needs has not. This compares counts, not
times, so a rank that is merely slow to return from a collective does not count as waiting.
"""

import collections
import fcntl
import json
import os
import uuid
from pathlib import Path

from tests.emulator import devices
from tests.emulator.environment import STATE


class CollectiveLog:
    """The collectives that this rank has entered, in a file that other processes can read."""

    def __init__(self, index):
        self.name = f"nccl.{devices.uuid_of(index)}.{uuid.uuid4().hex}"
        self._counts = collections.Counter()
        self._file = os.open(Path(os.environ[STATE]) / self.name, os.O_CREAT | os.O_WRONLY)

    def enter(self, collective, group, awaited):
        """Record a collective of `group`, which needs the ranks whose logs `awaited` names."""
        self._counts[group] += 1
        last = {"collective": collective, "group": group, "awaited": awaited}
        self._write({"pid": os.getpid(), "counts": self._counts, **last})

    def close(self):
        self._write({"counts": self._counts})
        os.close(self._file)

    def _write(self, record):
        fcntl.flock(self._file, fcntl.LOCK_EX)
        os.pwrite(self._file, f"{json.dumps(record)}\n".encode(), 0)
        fcntl.flock(self._file, fcntl.LOCK_UN)


def check_no_rank_waits(index):
    """Raise if a rank is waiting in NCCL on this process's `cuda:index`."""
    state = Path(os.environ[STATE])
    for path in state.glob(f"nccl.{devices.uuid_of(index)}.*"):
        own = _read(path)
        if "pid" not in own or not Path(f"/proc/{own['pid']}").exists():
            continue
        group = own["group"]
        for name in own["awaited"]:
            if _read(state / name)["counts"].get(group, 0) < own["counts"][group]:
                raise RuntimeError(
                    f"A trainer rank waits in NCCL ({own['collective']}) on the GPU of an engine "
                    "that is sampling."
                )


def _read(path):
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        line = file.readline()
    return json.loads(line) if line else {"counts": {}}
