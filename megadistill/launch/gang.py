"""A training run as one Slurm job, with a task on each node that supervises its processes."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import submitit

from megadistill.config import RunConfig
from megadistill.launch.layout import layout
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.heartbeats import create_run
from megadistill.launch.runtime.node import gpus_per_node, run_node
from megadistill.launch.runtime.node_context import slurm_context
from megadistill.launch.runtime.stopping import DONE, STOPPED
from megadistill.launch.slurm import batch_executor, delete_if_rejected, submit_task


def node_task(run_dir: str | Path) -> int:
    """Run this node's part of the run. Every task of the job calls this."""
    return leave_unless_done(run_node(run_dir, context=slurm_context()))


def submit_gang(
    config: RunConfig,
    run: RunDir,
    *,
    name: str | None = None,
    after: Sequence[str] = (),
    behind: Sequence[str] = (),
) -> submitit.Job[int]:
    """Submit a run as one job of `cluster.nodes` nodes.

    The job starts once the jobs in `after` have succeeded and those in `behind` have ended in any
    state. Raises `ValueError` if the layout is impossible or the directory holds a different run.
    """
    layout(config, config.cluster.nodes, gpus_per_node(config))
    conditions = [("afterok", after), ("afterany", behind)]
    dependency = ",".join(f"{how}:{':'.join(jobs)}" for how, jobs in conditions if jobs)
    executor = batch_executor(name or config.name, config.cluster, run.path, dependency)
    with delete_if_rejected(run.path, is_new=not run.path.exists()):
        create_run(run, config)
        return submit_task(executor, node_task, str(run.path))


def leave_unless_done(code: int) -> int:
    """Report the exit code to submitit as a result, an error or, for a stopped run, neither."""
    if code == STOPPED:
        # With a result on disk, submitit would consider the requeued job finished.
        sys.stdout.flush()
        os._exit(code)
    if code != DONE:
        raise RuntimeError(f"the attempt failed with exit code {code}; see the log above")
    return code
