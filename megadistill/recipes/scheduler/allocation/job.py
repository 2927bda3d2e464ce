"""The job that holds a pipeline's nodes: its submission, and the task that runs on each node.

At Slurm's warning of the time limit or of preemption, or when a node goes silent, node 0 interrupts
the pipeline's command. That stops the stages, which save their work. Node 0 then requeues the job,
whose next start runs the command again.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from megadistill.launch import slurm
from megadistill.launch.gang import leave_unless_done
from megadistill.launch.runtime.heartbeats import AttemptOutcome, Heartbeats
from megadistill.launch.runtime.node_context import NodeContext, requeue, slurm_context
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import DONE, FAILED, STOPPED, StopRequest, stop_requests
from megadistill.launch.runtime.supervisor import Timeouts
from megadistill.launch.runtime.takeover import take_over
from megadistill.launch.sbatch_options import clear_scratch
from megadistill.launch.workflow.continuation import Continuation
from megadistill.launch.workflow.records import CANCELLED
from megadistill.launch.workflow.shards import ShardFolder, Worker
from megadistill.launch.workflow.stages import StageRecord, add_job, warn_if_gpus_are_required
from megadistill.launch.workflow.submit import queued_jobs
from megadistill.recipes.scheduler.allocation.assignments import POLL_S, Inbox, launch_directory
from megadistill.recipes.scheduler.allocation.worker import NodeWorker

ALLOCATION = "allocation"
"""The name of the stage whose shard is the pipeline's command in this job."""
TIMEOUTS = Timeouts()
COMMAND_GRACE = 1.1
"""The time that the interrupted command gets, relative to that of the stages that it waits for."""


def queued_allocation(root: Path) -> str | None:
    """Return the pipeline's job, if it is pending or running."""
    jobs = queued_jobs([StageRecord(name=ALLOCATION, root=root / "stages" / ALLOCATION)])
    return jobs[-1] if jobs else None


def submit_allocation(command: Continuation, store: Callable[[StageRecord], None]) -> str:
    """Submit the command with all of its cluster's nodes, unless it is queued. Return the job."""
    stage = command.stage()
    store(stage.record)
    if queued := queued_allocation(command.root):
        return queued
    (shard,) = stage.folders.values()
    shard.done_file.unlink(missing_ok=True)
    stage.prepare(afresh=True)
    cluster = command.cluster
    if not cluster.gpus_per_node:
        warn_if_gpus_are_required(ALLOCATION, cluster)
    executor = slurm.batch_executor(command.job_prefix, cluster, stage.root)
    limits = (cluster.gpus_per_node, cluster.saving_s, cluster.max_attempts)
    job = slurm.submit_task(executor, allocation_task, str(command.root), str(shard.path), *limits)
    add_job(stage.root, job.job_id, list(stage.folders))
    return str(job.job_id)


def allocation_task(
    root: str | Path, shard: str | Path, gpus_per_node: int, saving_s: float, max_attempts: int
) -> int:
    """Work for the pipeline until its command has ended. Every task of the job calls this."""
    shard = Path(shard)
    with stop_requests() as stop, ExitStack() as stack:
        context = slurm_context()
        assert context.job_id is not None
        leads = context.node == 0
        stack.enter_context(take_over(shard, context.job_id, context.restarts, stop, leads=leads))
        if context.restarts > max_attempts:  # Slurm also requeues the job, as when a node fails.
            raise ValueError(f"cluster.max_attempts: the job was requeued {context.restarts} times")
        launch = launch_directory(shard, context)
        inbox = Inbox.of(launch, context.node)
        node = AllocatedNode(
            root=Path(root),
            context=context,
            heartbeats=Heartbeats(directory=launch, node=context.node),
            worker=NodeWorker(inbox=inbox, gpus_per_node=gpus_per_node, saving_s=saving_s),
            max_attempts=max_attempts,
            started_at=time.monotonic(),
        )
        try:
            outcome = node.follow() if context.node else node.lead(ShardFolder(shard), stop)
        finally:
            node.worker.close()
            clear_scratch()
        say(outcome.message)
    return leave_unless_done({"done": DONE, "stopped": STOPPED, "failed": FAILED}[outcome.status])


@dataclass(frozen=True, slots=True, kw_only=True)
class AllocatedNode:
    """One node during one start of the job."""

    root: Path
    context: NodeContext
    heartbeats: Heartbeats
    worker: NodeWorker
    max_attempts: int
    started_at: float

    def lead(self, command: ShardFolder, stop: StopRequest) -> AttemptOutcome:
        """Run the pipeline's command, and then tell the other nodes how the job ends."""
        outcome = AttemptOutcome(status="failed", message="the pipeline has failed")
        try:
            self._run_command(command, stop)
            # If the command was killed, a run may still be saving, which needs its other nodes.
            self.worker.close(self._send_heartbeat)
            if command.done_file.exists():
                outcome = AttemptOutcome(status="done", message="the pipeline has finished")
            elif reason := self.worker.inbox.requeue_reason():
                command.failures_file.unlink(missing_ok=True)  # It has interrupted itself.
                outcome = self._requeue(reason)
            elif stop.reason is not None:
                outcome = self._requeue(stop.reason)
        finally:
            self.heartbeats.declare_outcome(outcome)
        return outcome

    def follow(self) -> AttemptOutcome:
        """Work until node 0 ends the job. Slurm signals that node too, so it decides when."""
        while (outcome := self.heartbeats.read_outcome()) is None:
            self._poll()
            if problem := self._silence(0):
                if self.context.node == 1:
                    return self._requeue(problem)
                return AttemptOutcome(status="stopped", message=problem)
        return outcome

    def _run_command(self, command: ShardFolder, stop: StopRequest) -> None:
        command.failures_file.unlink(missing_ok=True)  # The last start may have ended with a kill.
        say(f"The pipeline's output is in {command.next_log()}")
        runner = Worker(slots=1, tries=1, stop=stop, grace_s=COMMAND_GRACE * self.worker.saving_s)
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(runner.work, [command])
            try:
                while not running.done():
                    self._poll()
                    self._stop_if_a_node_is_lost(stop)
            except BaseException:
                runner.grace_s = TIMEOUTS.grace_s  # This node will report nothing more to it.
                stop.reason = "an error"
                raise
        running.result()

    def _send_heartbeat(self) -> None:
        self.heartbeats.post(self.heartbeats.heartbeat, TIMEOUTS.heartbeat_s)

    def _poll(self) -> None:
        self._send_heartbeat()
        self.worker.poll()
        time.sleep(POLL_S)

    def _stop_if_a_node_is_lost(self, stop: StopRequest) -> None:
        for node in range(1, self.context.num_nodes):
            if problem := self._silence(node):
                stop.reason = stop.reason or problem
                Inbox.of(self.heartbeats.directory, node).mark_lost()

    def _silence(self, node: int) -> str:
        """Say why another node counts as lost, or return "" if it does not."""
        self.heartbeats.read(node)
        silent_s = self.heartbeats.silent_s(node)
        name = f"node {node} ({self.context.hosts[node]})"
        if silent_s is None and time.monotonic() - self.started_at > TIMEOUTS.start_s:
            return f"{name} did not start within {TIMEOUTS.start_s:.0f} s"
        if silent_s is not None and silent_s > TIMEOUTS.silence_s:
            return f"{name} has sent no heartbeat for {silent_s:.0f} s"
        return ""

    def _requeue(self, reason: str) -> AttemptOutcome:
        assert self.context.job_id is not None
        # A full disk silences every node, and would do so again after a requeue.
        if error := self.heartbeats.write_error:
            return AttemptOutcome(status="failed", message=f"{self.root}: {error}; not requeued")
        problem: str | None
        if (self.root / CANCELLED).exists():
            problem = "it was canceled"
        elif self.context.restarts >= self.max_attempts:
            problem = f"cluster.max_attempts ({self.max_attempts}) was reached"
        else:
            problem = requeue(self.context.job_id)
        result = f"not requeued: {problem}" if problem else "requeued"
        return AttemptOutcome(status="stopped", message=f"stopped ({reason}); {result}")
