"""Heartbeats: small files in the run directory through which the nodes of an attempt coordinate.

    control/lock                   held by node 0 while it works on the run
    control/launch.json            node 0's launch parameters, which the other nodes wait for
    control/attempt-2/node-1.json  node 1's heartbeat and state, rewritten every few seconds
    control/attempt-2/ended.json   the outcome that node 0 declares, after which every node exits

Each file has one writer. Clocks are never compared between nodes: a node counts as silent when its
file stops changing.
"""

import errno
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as, read_json
from megadistill.common.utils.locks import held_lock
from megadistill.config import RunConfig
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node_context import NodeContext
from megadistill.launch.runtime.roles import Launch

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
"""Errors of a full disk. They must not crash the node process: the roles' own errors report the
cause, and node 0 still has to requeue the job.
"""

MAX_SILENCE_PER_POLL_S = 5.0
"""The most that one polling interval adds to another node's silence.

When the file system hangs or the job is suspended, all nodes pause together, and the first to
resume must not blame the others.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptFailure:
    """The reason why an attempt cannot continue."""

    node: int
    """The node on which the failure was detected."""
    what: str
    """A one-line summary that names the process or node that failed."""
    when: float = field(default_factory=time.time)
    """Seconds since the epoch. The earliest failure on any node is treated as the root cause."""
    detail: str = ""
    """The last log lines of the process that failed."""
    is_final: bool = False
    """Whether another attempt would fail in the same way."""
    is_crowding: bool = False
    """Whether a GPU ran out of memory that the next attempt will free; see `crowding.py`."""

    def outcome(self) -> AttemptOutcome:
        """Return the outcome of an attempt that ends with this failure."""
        return AttemptOutcome(status="failed", message=self.what, failure=self)


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """The state that a node reports about itself."""

    beat: int = 0
    """A counter that increases with every write."""
    state: Literal["running", "done", "failed"] = "running"
    """`done` means that all trainers on this node exited successfully."""
    stop: str | None = None
    """The reason, if this node was asked to checkpoint and stop the run."""
    failure: AttemptFailure | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptOutcome:
    """The result of an attempt, as declared by node 0."""

    status: Literal["done", "stopped", "failed"]
    message: str
    failure: AttemptFailure | None = None
    """The root cause, if the attempt failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatObservation:
    """This node's last observation of another node's heartbeat."""

    beat: int
    silent_s: float
    """Seconds for which `beat` has not changed."""
    looked: float
    """Time of the observation, on this node's monotonic clock."""


@dataclass(slots=True)
class Heartbeats:
    """The heartbeats of one attempt, as seen and written by one node."""

    directory: Path
    node: int
    heartbeat: Heartbeat = field(default_factory=Heartbeat)
    write_error: str = ""
    """Why the latest write failed: a full disk or an exceeded quota. Empty if it succeeded."""
    _written: float = 0.0
    _seen: dict[int, HeartbeatObservation] = field(default_factory=dict)

    def post(self, heartbeat: Heartbeat, every_s: float) -> None:
        """Write this node's heartbeat if it has changed or the last write is `every_s` old."""
        if heartbeat == self.heartbeat and time.monotonic() - self._written < every_s:
            return
        self.heartbeat = replace(heartbeat, beat=self.heartbeat.beat + 1)
        written = self._replace(self.heartbeat_file(self.node), asdict(self.heartbeat))
        self._written = time.monotonic() if written else 0.0  # 0 retries at the next poll.

    def read(self, node: int) -> Heartbeat | None:
        """Return a node's latest heartbeat, or None before its first."""
        heartbeat = self._read(Heartbeat, self.heartbeat_file(node))
        if heartbeat is None:
            return None
        now = time.monotonic()
        last = self._seen.get(node)
        silent_s = 0.0
        if last is not None and last.beat == heartbeat.beat:
            silent_s = last.silent_s + min(now - last.looked, MAX_SILENCE_PER_POLL_S)
        self._seen[node] = HeartbeatObservation(beat=heartbeat.beat, silent_s=silent_s, looked=now)
        return heartbeat

    def silent_s(self, node: int) -> float | None:
        """Return how long `read` has seen the node's heartbeat unchanged; None if it saw none."""
        return self._seen[node].silent_s if node in self._seen else None

    def declare_outcome(self, end: AttemptOutcome) -> None:
        self._replace(self.outcome_file, asdict(end))

    def read_outcome(self) -> AttemptOutcome | None:
        return self._read(AttemptOutcome, self.outcome_file)

    def _read[Kind](self, kind: type[Kind], file: Path) -> Kind | None:
        """Read a file, treating a corrupt one as missing: a crash can truncate unsynced files."""
        try:
            return read_as(kind, file)
        except ValueError:
            return None

    def _replace(self, file: Path, values: dict[str, Any]) -> bool:
        """Replace a file atomically; return False if the disk is full.

        The node then appears silent, and the others end the attempt without it. There is no fsync,
        because the file need not survive a crash and a busy disk can take a minute.
        """
        try:
            write_atomic(file, json.dumps(values), sync=False)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self.write_error = os.strerror(error.errno)
            return False
        self.write_error = ""
        return True

    @property
    def outcome_file(self) -> Path:
        return self.directory / "ended.json"

    def heartbeat_file(self, node: int) -> Path:
        return self.directory / f"node-{node}.json"


def attempt_directory(run: RunDir, attempt: int) -> Path:
    """Return the directory that holds an attempt's heartbeats and outcome."""
    return run.path / "control" / f"attempt-{attempt}"


def own_launch(run: RunDir, context: NodeContext) -> Launch | None:
    """Return the launch that node 0 of this job has started, or None if it has not."""
    launch = read_as(Launch, launch_file(run))
    return launch if launch is not None and launch.launch_id == context.launch_id else None


def join_launch(
    run: RunDir, context: NodeContext, timeout_s: float, is_done: Callable[[], bool]
) -> Launch | None:
    """Wait until node 0 of this job starts its launch; return None if the run is already done."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        # The order matters. A launch is written before it finishes the run, so it cannot be missed.
        done = is_done()
        launch = own_launch(run, context)
        if launch is not None or done:
            return launch
        time.sleep(0.1)
    raise RuntimeError(
        f"node {context.node} ({context.host}): waited {timeout_s:.0f} s for node 0 "
        f"({context.hosts[0]}) to write launch {context.launch_id} to {launch_file(run)}. "
        "Check that the run directory is on a file system that all nodes share."
    )


def launch_file(run: RunDir) -> Path:
    """Return the file to which node 0 writes its `Launch`."""
    return run.path / "control" / "launch.json"


def create_run(run: RunDir, config: RunConfig) -> None:
    """Create a run for submission, or update its config. Raises `ValueError` if it is running."""
    with sole_owner(run, wait_s=0.0):
        run.create(config)


@contextmanager
def sole_owner(run: RunDir, wait_s: float) -> Iterator[None]:
    """Hold the run's lock on node 0, so that two jobs cannot use the same run directory.

    Waits up to `wait_s` seconds for a previous owner that is still shutting down.
    """
    run.make_directories()

    def busy() -> str:
        values = read_json(launch_file(run)) or {}
        owner = f"launch {values['launch_id']}" if "launch_id" in values else "another process"
        return (
            f"{run.path}: this run is in use by {owner}. "
            "Wait for it to finish, cancel it, or change `name`."
        )

    with held_lock(run.path / "control" / "lock", wait_s, busy):
        yield
