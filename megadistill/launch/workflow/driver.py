"""The driver of every workflow: it runs or submits stages, and arranges what follows their jobs.

Once jobs are submitted, one of three processes continues the workflow:

- the command itself, if it was asked to wait;
- the command's own job, which requeues itself, if it is a shard such as a campaign's stage;
- otherwise, a small job that runs the command again (`continuation.py`).
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.common.utils.escaping import shell_word
from megadistill.config.cluster import ClusterConfig
from megadistill.launch import slurm
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import STOPPED, StopRequest
from megadistill.launch.workflow.continuation import Continuation
from megadistill.launch.workflow.local import AfterStage, run_stages
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.launch.workflow.records import CANCELLED, Stage, read_plan, write_records
from megadistill.launch.workflow.shards import MAY_WAIT, caller_shard
from megadistill.launch.workflow.stages import StageRecord
from megadistill.launch.workflow.submit import queued_jobs, submit_stages

RESULT = "result"


@dataclass
class WorkflowDriver:
    """Runs or submits the stages of one directory. Use it within `driving`."""

    root: Path
    name: str
    """The prefix of the names of its own Slurm jobs."""
    command: Sequence[str] = ()
    """The `megadistill` command line that resumes the workflow."""
    cluster: ClusterConfig | None = None
    """If None, everything runs on this machine."""
    tries: int = field(default=1, kw_only=True)
    """How often a stage is submitted if its jobs vanish without a failure."""

    @property
    def continuation(self) -> Continuation:
        return Continuation(
            name=RESULT,
            root=self.root,
            job_prefix=self.name,
            command=self.command,
            cluster=self.cluster or ClusterConfig(),
            tries=self.tries,
        )

    @property
    def is_continuing(self) -> bool:
        """Whether Slurm started this process to continue after other jobs, and not a user."""
        return self.continuation.is_this_process or _times_waited() > 0

    @contextmanager
    def driving(self) -> Iterator[None]:
        """Exclude other commands, and let `status` and `cancel` find this process.

        A user's rerun lifts a cancellation.
        """
        with sole_writer(self.root):
            if not self.is_continuing:
                (self.root / CANCELLED).unlink(missing_ok=True)
            yield

    def run_here(self, stages: Sequence[Stage], after: AfterStage = lambda _: True) -> bool:
        """Run the stages on this machine, and return whether all are done."""
        return run_stages(stages, self._stop_if_cancelled, after)

    def run_as_jobs(self, stages: Sequence[Stage], *, wait: bool) -> str | None:
        """Submit what is unfinished. Return the job that follows, or None once all have ended.

        Raises:
            SystemExit: This process is a shard, whose job will run it again after the stages.
            KeyboardInterrupt: The wait was interrupted or canceled.
        """
        submissions = _times_waited()
        while jobs := self._submit(stages, submissions):
            submissions += 1
            if not (wait or caller_shard()):
                return self.continuation.submit(jobs, self._store_continuation)
            if not wait:
                self._requeue_caller(jobs)
            self._wait_for(jobs)
        return None

    def hint(self, name: str, job: str) -> str:
        """Tell the user which job continues the workflow, and how to follow it."""
        return f"{name}: job {job}\nfollow it with: megadistill status {shell_word(self.root)}"

    def _submit(self, stages: Sequence[Stage], submissions: int) -> list[str]:
        """Return the jobs to wait for. Only a user's rerun submits a failed stage again."""
        if submissions >= self.tries or (submissions and any(map(_has_failed, stages))):
            return queued_jobs([stage.record for stage in stages if not stage.is_done])
        jobs = submit_stages(stages, afresh=not submissions)
        return [job for stage_jobs in jobs.values() for job in stage_jobs]

    def _requeue_caller(self, jobs: Sequence[str]) -> None:
        """Exit if this process is a shard whose job can run it again after `jobs`."""
        if (caller := caller_shard()) is not None and os.environ.get(MAY_WAIT):
            caller.wait_for(jobs)
            sys.exit(STOPPED)

    def _wait_for(self, jobs: Sequence[str]) -> None:
        say(f"waiting for job {', '.join(jobs)}")
        waiting = slurm.QueueWait()
        try:
            while live := {job: state for job, state in slurm.live_jobs().items() if job in jobs}:
                waiting.pause(live)
        except KeyboardInterrupt:
            if caller_shard() is None:
                self.continuation.submit(jobs, self._store_continuation)
                self._say_how_to_cancel()
            raise
        self._check_cancelled()

    def _say_how_to_cancel(self) -> None:
        say(f"The work continues. Stop it with: megadistill cancel {shell_word(self.root)}")

    def _check_cancelled(self) -> None:
        if (self.root / CANCELLED).exists():
            raise KeyboardInterrupt

    def _stop_if_cancelled(self, stop: StopRequest) -> None:
        if (self.root / CANCELLED).exists():
            stop.reason = stop.reason or "megadistill cancel"

    def _store_continuation(self, stage: StageRecord) -> None:
        others = [other for other in read_plan(self.root).stages if other.name != stage.name]
        write_records(self.root, [*others, stage])


def _times_waited() -> int:
    caller = caller_shard()
    return caller.waits()[1] if caller else 0


def _has_failed(stage: Stage) -> bool:
    return any(shard.status == "failed" for shard in stage.record.shards())
