"""Logic that decides when and how an attempt ends: node 0 leads and the other nodes follow."""

import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from megadistill.launch.layout import Layout
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.heartbeats import (
    AttemptFailure,
    AttemptOutcome,
    Heartbeat,
    Heartbeats,
)
from megadistill.launch.runtime.node_context import NodeContext

SLOW_SAVE_ADVICE = "increase cluster.signal_seconds to cover a step and its checkpoint"


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeouts:
    """Polling intervals and timeouts of the node process, in seconds."""

    poll_s: float = 0.2
    """Interval between polls of the other nodes. A local process's exit is noticed immediately."""
    heartbeat_s: float = 2.0
    """Interval between heartbeats."""
    silence_s: float = 120.0
    """Time without a heartbeat until a node counts as lost. NFS may cache a file for a minute."""
    start_s: float = 300.0
    """Time for every node of the job to send its first heartbeat."""
    lock_s: float = 10.0
    """Time for a previous owner of the run directory to release its lock."""
    settle_s: float = 1.0
    """Time to collect other failures, so that the earliest can be reported as the root cause."""
    grace_s: float = 3.0
    """Time between SIGINT and SIGKILL when terminating a role."""
    drain_s: float = 600.0
    """Time for all trainers to exit once those of one node have finished."""
    stop_s: float = 7200.0
    """Time for the trainers to checkpoint and exit after a stop request. Shorter under Slurm."""


@dataclass(slots=True, kw_only=True)
class Leader:
    """The supervisor on node 0: it reads every node's heartbeat and decides the outcome."""

    run: RunDir
    plan: Layout
    context: NodeContext
    heartbeats: Heartbeats
    timeouts: Timeouts
    _started_at: float = field(default_factory=time.monotonic)
    _failed_at: float | None = None
    """Monotonic time of the first failure. The next two fields time the first node to finish and
    the first stop request.
    """
    _finishing_at: float | None = None
    _stopping_at: float | None = None

    def outcome(self, own: Heartbeat) -> AttemptOutcome | None:
        remote = {node: self.heartbeats.read(node) for node in self.others()}
        beats = {0: own} | {node: beat for node, beat in remote.items() if beat is not None}
        self.relay_stop(beats)
        failures = [beat.failure for beat in beats.values() if beat.failure] or self.lost_nodes()
        if failures:
            return self.failed(failures)
        return self.finished(beats) or self.overdue(beats)

    def others(self) -> range:
        return range(1, self.context.num_nodes)

    def relay_stop(self, beats: Mapping[int, Heartbeat]) -> None:
        """Ask the trainers to checkpoint and exit if any node has received a stop request."""
        reasons = [beat.stop for beat in beats.values() if beat.stop]
        if reasons and self._stopping_at is None:
            self._stopping_at = time.monotonic()
            self.run.request_stop(reasons[0])

    def lost_nodes(self) -> list[AttemptFailure]:
        lost = []
        for node in self.others():
            silent = self.heartbeats.silent_s(node)
            waited = time.monotonic() - self._started_at
            if silent is None and waited > self.timeouts.start_s:
                lost.append(self.blame(node, f"did not start within {waited:.0f} s"))
            elif silent is not None and silent > self.timeouts.silence_s:
                lost.append(self.blame(node, f"has sent no heartbeat for {silent:.0f} s"))
        return lost

    def failed(self, failures: list[AttemptFailure]) -> AttemptOutcome | None:
        """Wait `settle_s` for further failures, then report the earliest as the root cause."""
        self._failed_at = self._failed_at or time.monotonic()
        if time.monotonic() - self._failed_at < self.timeouts.settle_s:
            return None
        earliest = min(failures, key=lambda failure: failure.when)
        # A job that was asked to stop has no time for another attempt.
        retries = any(one.is_crowding for one in failures) and not self.run.stop_file.exists()
        return replace(earliest, is_crowding=retries).outcome()

    def finished(self, beats: Mapping[int, Heartbeat]) -> AttemptOutcome | None:
        """Return the outcome once all trainers have exited successfully, or else None."""
        if self.unfinished(beats):
            return None
        progress = self.run.read_progress()
        position = f"step {progress.step} of {progress.steps or '?'}"
        if progress.done:
            return AttemptOutcome(status="done", message=f"done, {position}")
        if self.run.stop_file.exists():
            return AttemptOutcome(
                status="stopped",
                message=f"stopped at {position} ({self.run.stop_file.read_text()})",
            )
        summary = f"all trainers ended with exit code 0 at {position}, but the run is not done"
        return AttemptFailure(node=0, what=summary).outcome()

    def unfinished(self, beats: Mapping[int, Heartbeat]) -> list[int]:
        trainer_nodes = [node.node for node in self.plan.nodes if node.trainers]
        return [node for node in trainer_nodes if node not in beats or beats[node].state != "done"]

    def overdue(self, beats: Mapping[int, Heartbeat]) -> AttemptOutcome | None:
        """Return a failure if trainers are still running long after they should have exited."""
        late = self.unfinished(beats)
        now = time.monotonic()
        ended = [node for node, beat in beats.items() if beat.state == "done"]
        if self._finishing_at is None and any(self.plan.nodes[node].trainers for node in ended):
            self._finishing_at = now
        if self._finishing_at is not None and now - self._finishing_at > self.timeouts.drain_s:
            summary = (
                f"has trainers still running {self.timeouts.drain_s:.0f} s after those on other "
                "nodes finished"
            )
            return self.blame(late[0], summary).outcome()
        if self._stopping_at is not None and now - self._stopping_at > self.timeouts.stop_s:
            summary = (
                f"has trainers still running {self.timeouts.stop_s:.0f} s after the stop request"
            )
            if self.context.warning_s is not None:
                summary += "; increase the executor's slurm_signal_delay_s"
            elif self.context.job_id is not None:
                summary += f"; {SLOW_SAVE_ADVICE}"
            return self.blame(late[0], summary).outcome()
        return None

    def blame(self, node: int, what: str) -> AttemptFailure:
        return AttemptFailure(node=node, what=f"node {node} ({self.context.hosts[node]}) {what}")


@dataclass(slots=True, kw_only=True)
class Follower:
    """The supervisor on other nodes: it follows node 0's outcome, or fails if node 0 is lost."""

    context: NodeContext
    heartbeats: Heartbeats
    timeouts: Timeouts
    may_retry: bool = False
    """Whether node 0 may answer a failure with another attempt, for which this node must stay."""
    _started_at: float = field(default_factory=time.monotonic)
    _failed_at: float | None = None

    def outcome(self, own: Heartbeat) -> AttemptOutcome | None:
        now = time.monotonic()
        if (end := self.heartbeats.read_outcome()) is not None:
            return end
        if own.failure is not None:
            self._failed_at = self._failed_at or now
            patience_s = self.timeouts.silence_s if self.may_retry else 5
            if now - self._failed_at > self.timeouts.settle_s + self.timeouts.grace_s + patience_s:
                return replace(own.failure, is_crowding=False).outcome()
        self.heartbeats.read(0)
        silent = self.heartbeats.silent_s(0)
        silent = now - self._started_at if silent is None else silent
        if silent > self.timeouts.silence_s:
            summary = f"node 0 ({self.context.hosts[0]}) has sent no heartbeat for {silent:.0f} s"
            return AttemptFailure(node=0, what=summary).outcome()
        return None


Supervisor = Leader | Follower
"""Decides when the attempt is over for this node."""
