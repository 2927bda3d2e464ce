"""Adds the methods that the classes in `launch/workflow/` had in 0.2 and 0.3.

These include opening the directories of 0.1, whose migrations `launch/` must not import.
"""

# ruff: noqa: PLC0415 - the adapted modules are still being imported
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import Any


def adapt_staged_work(cls: Any) -> Any:
    """Add the methods whose work the driver has taken over."""
    from megadistill.launch.slurm import delete_if_rejected
    from megadistill.launch.workflow.driver import RESULT
    from megadistill.launch.workflow.records import write_plan
    from megadistill.launch.workflow.submit import submit_stages

    def made(self: Any, name: str, shards: Sequence[Any], needs: Sequence[str] = ()) -> Any:
        return replace(self, stages=[]).stage(name, shards, needs)

    def submit(self: Any, *, afresh: bool) -> list[str]:
        shards = (shard for stage in self.stages for shard in stage.states())
        if not afresh and any(shard.status == "failed" for shard in shards):
            return []
        with delete_if_rejected(self.root, is_new=self.is_new):
            jobs = submit_stages(self.stages, afresh=afresh)
        return [job for stage_jobs in jobs.values() for job in stage_jobs]

    def submit_result(self: Any, jobs: Sequence[str]) -> Any:
        stages = [*self.stages, self.result]
        job = self.driver.continuation.submit(jobs, lambda _: write_plan(self.root, stages))
        return self.driver.hint(RESULT, job)

    cls.carry_out = cls.run
    cls.made = made
    cls.result = property(lambda self: self.driver.continuation.stage())
    cls.submit = submit
    cls.submit_result = submit_result
    return cls


def adapt_gang(cls: Any) -> Any:
    """Add `run_here`, which saves the run and raises `KeyboardInterrupt` on a stop request."""
    from megadistill.launch.runtime.stopping import stop_requests

    def run_here(self: Any) -> None:
        with stop_requests() as stop:
            self.train(stop)
        if stop.reason is not None:
            raise KeyboardInterrupt

    cls.run_here = run_here
    return cls


def adapt_campaign(cls: Any) -> Any:
    """Make `begin` upgrade a directory of 0.1, which cannot be recognized afterwards."""
    current = cls.begin

    def begin(self: Any) -> None:
        from megadistill.compat.upgrade import upgrade_campaign

        upgrade_campaign(self)
        current(self)

    cls.begin = wraps(current)(begin)
    return cls


def adapt_shard_folder(cls: Any) -> Any:
    """Make `read` convert a call that 0.1 stored."""
    current = cls.read

    def read(self: Any) -> Any:
        from megadistill.compat.format_1_shards import upgrade_call

        return upgrade_call(self.path, current(self))

    cls.read = wraps(current)(read)
    return cls


def adapt_run_shard(current: Callable[..., None]) -> Callable[..., None]:
    """Reuse the results of 0.1 by default."""

    def run_shard(path: Path, reuse: Any = None) -> None:
        from megadistill.compat import upgrade

        if reuse is None:
            upgrade.run_shard(path)
        else:
            current(path, reuse)

    return wraps(current)(run_shard)
