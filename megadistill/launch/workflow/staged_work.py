"""The stages of a refinement or an evaluation, which end with a result.

    RUN/stages/NAME/        a stage (see `stages.py`)
    RUN/stages/result/      the job that writes the result (see `continuation.py`)

A shard's key depends on the keys of the shards that it reads, not on their output, so all stages
can be submitted at once as dependent arrays.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.slurm import (
    delete_if_rejected,
)
from megadistill.launch.workflow.driver import RESULT, WorkflowDriver
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.shards import Shard
from megadistill.launch.workflow.stages import ShardedStage


@dataclass(frozen=True, kw_only=True)
class StagedWork:
    """The stages of a refinement or an evaluation, and where they run."""

    name: str
    root: Path
    command: Sequence[str]
    """The `megadistill` command line that resumes the work."""
    limits: LimitsConfig
    cluster: ClusterConfig | None
    """If None, everything runs on this machine."""
    is_new: bool = False
    """Whether this call created the directory."""
    store_config: Callable[[], None] = lambda: None
    """Writes the config. Another command may have replaced it before `run` took the lock."""
    stages: list[ShardedStage] = field(default_factory=list)
    """The stages, in dependency order."""

    def stage(
        self, name: str, shards: Sequence[Shard[Any]], needs: Sequence[str] = ()
    ) -> ShardedStage:
        """Create a stage, and add it to `stages` unless it has no shards."""
        stage = ShardedStage(
            name=name,
            root=self.root / "stages" / name,
            shards=shards,
            limits=self.limits,
            needs=needs,
            cluster=self.cluster or ClusterConfig(),
            job_name=f"{self.name}-{name}",
        )
        if shards:
            self.stages.append(stage)
        return stage

    @property
    def driver(self) -> WorkflowDriver:
        tries = self.limits.tries
        return WorkflowDriver(self.root, self.name, self.command, self.cluster, tries=tries)

    def run(self, finish: Callable[[], str], *, wait: bool = False) -> str:
        """Run or submit the unfinished stages, and return the text to print.

        `finish` writes the result and returns its summary, or raises `ValueError` if a stage is not
        done. With `wait`, this call also waits for submitted jobs and then calls `finish`.
        """
        driver = self.driver
        continuation = driver.continuation
        with delete_if_rejected(self.root, is_new=self.is_new), driver.driving():
            self.store_config()
            result = [continuation.stage()] if continuation.is_this_process else []
            write_plan(self.root, [*self.stages, *result])
            if not driver.is_continuing:
                for stage in self.stages:
                    stage.reopen()
            if self.cluster is None:
                driver.run_here(self.stages)
            elif job := driver.run_as_jobs(self.stages, wait=wait):
                return driver.hint(RESULT, job)
            return finish()
