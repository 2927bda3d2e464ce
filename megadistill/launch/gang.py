"""Submitting a run to Slurm: one job, one task a node, each a node process. And a run as a stage."""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import submitit

from megadistill.config import RunConfig
from megadistill.launch.layout import describe, layout
from megadistill.launch.runtime.attempts import queue_state
from megadistill.launch.runtime.heartbeats import create_run
from megadistill.launch.runtime.node import gpus_per_node, open_run, run_node
from megadistill.launch.runtime.node_context import slurm_context
from megadistill.launch.runtime.stopping import DONE, STOPPED
from megadistill.launch.slurm import (
    batch_executor,
    gone_if_refused,
    submit_task,
    wait_for,
)
from megadistill.rundir import RunDir


@dataclass(frozen=True, slots=True, kw_only=True)
class Submitted:
    """A job on its way, or what a dry run would submit."""

    job_id: str | None
    """Slurm's number; absent after a dry run."""
    run_dir: Path
    log: Path | None
    """Output of the job's first node; absent after a dry run."""
    script: str
    """The job script."""
    layout: str
    """Who runs what where, as a table."""


def node_task(run_dir: Path) -> int:
    """Every task of the job."""
    return leave_unless_done(run_node(run_dir, context=slurm_context()))


def submit(
    config_path: str | Path,
    overrides: Sequence[str] = (),
    *,
    dry_run: bool = False,
    wait: bool = False,
) -> Submitted:
    """Submit a run as a Slurm job that requeues itself until the run is done.

        from megadistill.launch import submit
        submitted = submit("configs/camopd/medical.yaml", ["steps=40"])

    The resolved configuration is written to the run directory now; editing the file later does not
    change a queued job. `dry_run` prints the job script and the layout and submits nothing; it
    needs no Slurm. `wait` returns when the job has ended well and raises `RuntimeError` when not.
    Raises `ValueError` for a configuration that cannot run, or a run directory of another one.
    """
    config, run = open_run(config_path, overrides)
    plan = describe(layout(config, config.cluster.nodes, gpus_per_node(config)))
    script = batch_executor(config.name, config.cluster, run.path).script()
    if dry_run:
        sys.stdout.write(f"{script}\n{plan}\n")
        return Submitted(job_id=None, run_dir=run.path, log=None, script=script, layout=plan)
    if waiting := queue_state(run):
        raise ValueError(
            f"{run.path}: found that {waiting}, expected none in the queue for this run; change `name` to "
            "start another, or cancel that job"
        )
    job = submit_gang(config, run)
    if wait:
        wait_for(job)
    log = Path(job.task(0).paths.stdout)
    return Submitted(job_id=job.job_id, run_dir=run.path, log=log, script=script, layout=plan)


def submit_gang(
    config: RunConfig,
    run: RunDir,
    *,
    name: str | None = None,
    after: Sequence[str] = (),
    behind: Sequence[str] = (),
) -> "submitit.Job[int]":
    """Submit a run as one job of `cluster.nodes` nodes, once the jobs `after` have ended well, and
    those `behind` however.

    Raises `ValueError` for a layout that cannot be, or a run directory of another run.
    """
    layout(config, config.cluster.nodes, gpus_per_node(config))
    conditions = [("afterok", after), ("afterany", behind)]
    dependency = ",".join(f"{how}:{':'.join(jobs)}" for how, jobs in conditions if jobs)
    executor = batch_executor(name or config.name, config.cluster, run.path, dependency)
    with gone_if_refused(run.path, is_new=not run.path.exists()):
        create_run(run, config)
        return submit_task(executor, node_task, run.path)


def leave_unless_done(code: int) -> int:
    """End the task in submitit's terms: a result, an error, or, to be resumed, neither."""
    if code == STOPPED:
        # A result on disk would make submitit take the requeued job for a finished one.
        sys.stdout.flush()
        os._exit(code)
    if code != DONE:
        raise RuntimeError(f"the attempt failed (exit code {code}); the log above names the cause")
    return code
