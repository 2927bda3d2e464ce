"""The small job that continues a workflow, by running its command again after other jobs."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch import slurm
from megadistill.launch.workflow.commands import command_shard
from megadistill.launch.workflow.shards import caller_shard
from megadistill.launch.workflow.stages import ShardedStage, StageRecord
from megadistill.launch.workflow.submit import check_cancelled_jobs, submitting


@dataclass(frozen=True, slots=True, kw_only=True)
class Continuation:
    """A stage whose only shard is the command that resumes the workflow."""

    name: str
    root: Path
    """The workflow's directory."""
    job_prefix: str
    command: Sequence[str]
    cluster: ClusterConfig
    tries: int = 1

    @property
    def folder(self) -> Path:
        return self.root / "stages" / self.name

    @property
    def is_this_process(self) -> bool:
        """Whether this process runs in one of the stage's jobs."""
        caller = caller_shard()
        return caller is not None and caller.path.resolve().is_relative_to(self.folder.resolve())

    def stage(self) -> ShardedStage:
        """Return the stage."""
        shard = command_shard(self.command, label=self.name)
        return ShardedStage(
            name=self.name,
            root=self.folder,
            shards=[replace(shard, gpus=0)],
            limits=LimitsConfig(tries=self.tries),
            cluster=self.cluster.report_job(),
            job_name=f"{self.job_prefix}-{self.name}",
        )

    def submit(self, jobs: Sequence[str], store: Callable[[StageRecord], None]) -> str:
        """Return the job that follows `jobs`, which is submitted unless one is already waiting.

        A job that starts too early finds the others in the queue, and waits again. `store` gets the
        stage's record first, so that `cancel` finds the job even if this process is killed.
        """
        with submitting(self.folder.parent):
            live = slurm.live_jobs()
            check_cancelled_jobs([self.folder], live)
            stage = self.stage()
            store(stage.record)
            (shard,) = stage.folders.values()
            shard.done_file.unlink(missing_ok=True)
            # Slurm rejects a dependency on a job that it has already forgotten.
            *_, job = stage.submit(live, [job for job in jobs if job in live], how="afterany")
            if not shard.waits()[0]:  # Otherwise the job is from an earlier call.
                shard.wait_for(jobs)
        return job
