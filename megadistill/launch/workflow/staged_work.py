"""The stages of a refinement or an evaluation, which end with a result.

    RUN/stages/NAME/        a stage (see `stages.py`)
    RUN/stages/result/      the job that writes the result (see `continuation.py`)

A shard's key depends on the keys of the shards that it reads, not on their output, so all stages
can be submitted at once as dependent arrays.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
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
    before_last: Callable[[], None] | None = None
    """Writes the part of the result that does not need the last stage, before that one starts."""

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
            remaining = self.stages
            if self.before_last is not None and not self.stages[-1].is_done:
                if job := self._run_stages(driver, self.stages[:-1], wait=wait):
                    return driver.hint(RESULT, job)
                self.before_last()
                remaining = self.stages[-1:]
                # A job counts its waits as tries, and one was for the earlier stages.
                driver = replace(driver, tries=driver.tries + driver.is_continuing)
            if job := self._run_stages(driver, remaining, wait=wait):
                return driver.hint(RESULT, job)
            return finish()

    def _run_stages(
        self, driver: WorkflowDriver, stages: Sequence[ShardedStage], *, wait: bool
    ) -> str | None:
        """Return the job that continues after the stages, or None once they have ended."""
        if self.cluster is not None:
            return driver.run_as_jobs(stages, wait=wait)
        driver.run_here(stages)
        return None
