"""Start a training run: as a Slurm job, in a job of the user's own, or on this machine."""

import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from megadistill.commands.api.checks import check_run
from megadistill.commands.api.downloads import download_missing
from megadistill.commands.api.inputs import ConfigSource, load_run
from megadistill.commands.api.run import Run
from megadistill.config import ConfigError, RunConfig
from megadistill.config.credentials import hide_in_text
from megadistill.config.loading import Overrides, override_strings
from megadistill.evaluate.report.alarms import closing_lines, read_alarms
from megadistill.launch.allowed_paths import check_run_roots
from megadistill.launch.foreign_jobs import prepare_task
from megadistill.launch.foreign_launchers import local_run_warning
from megadistill.launch.gang import submit_gang
from megadistill.launch.layout import describe, layout
from megadistill.launch.own_executor import Task
from megadistill.launch.runtime.attempts import last_error, queue_state
from megadistill.launch.runtime.node import gpus_per_node, run_node
from megadistill.launch.runtime.node_context import NodeContext, local_context
from megadistill.launch.runtime.processes import show
from megadistill.launch.runtime.stopping import DONE, STOPPED, stop_requests
from megadistill.launch.slurm import batch_executor, wait_for
from megadistill.launch.workflow.shards import caller_shard

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Submitted:
    """A submitted job, or the job that a dry run would have submitted."""

    job_id: str | None
    """The Slurm job ID. None after a dry run."""
    run_dir: Path
    """The run directory. A dry run does not create it."""
    log: Path | None
    """The output file of the job's first node. None after a dry run."""
    script: str
    """The sbatch script."""
    layout: str
    """A table of the processes on each node."""

    @property
    def run(self) -> Run:
        """The run, for its status and results. Raises `ValueError` if it does not exist."""
        return Run(self.run_dir)


def submit(
    config: ConfigSource,
    overrides: Overrides = (),
    *,
    dry_run: bool = False,
    wait: bool = False,
    check: bool = True,
) -> Submitted:
    """Submit a training run as a Slurm job that requeues itself until the run is done.

    The resolved config is saved in the run directory at once, so editing the YAML file later does
    not affect a queued job. Submitting an unfinished run again resumes it.

    Args:
        config: A `RunConfig`, a YAML file, or the directory of a run to resume.
        overrides: Changes to the config, such as `{"batch.size": 64}` or `["batch.size=64"]`.
            A list may also name YAML files to merge.
        dry_run: Print the sbatch script and the process layout, and submit nothing. This needs
            neither Slurm nor the models and data, which are not checked.
        wait: Return only after the job has ended.
        check: Run the preflight checks of `check_run` first, and download any Hub models and
            datasets that they find missing.

    Raises:
        ValueError: The run cannot start, its directory holds a different run, it is already
            queued or running, or Slurm rejected the job.
        RuntimeError: With `wait`, the job did not complete.
    """
    overrides = override_strings(overrides)
    if check and not dry_run:
        _check_and_download(config, overrides)
    config, run = load_run(config, overrides)
    check_run_roots(config, run.path)
    table = describe(layout(config, config.cluster.nodes, gpus_per_node(config)))
    script = hide_in_text(batch_executor(config.name, config.cluster, run.path).script())
    if dry_run:
        sys.stdout.write(f"{script}\n{table}\n")
        return Submitted(job_id=None, run_dir=run.path, log=None, script=script, layout=table)
    if queued := queue_state(run):
        raise ValueError(
            f"{run.path}: this run is already in the queue: {queued}. Cancel that job, or change "
            "`name` to start another run."
        )
    job = submit_gang(config, run)
    if wait:
        wait_for(job)
    output = Path(job.task(0).paths.stdout)
    return Submitted(job_id=job.job_id, run_dir=run.path, log=output, script=script, layout=table)


def run_task(config: ConfigSource, overrides: Overrides = (), *, check: bool = True) -> Run:
    """Train in a job of your own submitit executor, as in `executor.submit(run_task, config)`.

    The job needs one task per node, and `cluster.gpus_per_node` GPUs on each. The executor decides
    the rest of the request, and its number of nodes replaces `cluster.nodes`. Under Slurm, each
    task applies the `modules`, `environment` and `scratch` of `cluster`. It refuses `container`,
    and `setup` on several nodes.

    On submitit's timeout or preemption signal, the run finishes its step and saves a checkpoint.
    The job then requeues itself and resumes, up to `cluster.max_attempts` times. submitit's
    `max_num_timeout` does not apply, and no `checkpoint` method is called. Submitting an unfinished
    run again resumes it too.

    Args:
        config: A `RunConfig`, a YAML file, or the directory of a run to resume. A YAML file is read
            when the job first starts.
        overrides: Changes to the config, as for `submit`.
        check: Run the preflight checks of `check_run` when the job first starts.

    Returns:
        The finished run, on every node.

    Raises:
        ValueError: The run cannot start, or the job does not suit it.
        RuntimeError: The run failed, and the job was not requeued.
    """
    task = Task.begin()
    # submitit's own handler must not come back before the task has exited.
    with stop_requests(task.warning) as stop:
        overrides = override_strings(overrides)
        if (saved := task.saved_config) is not None:
            config = saved
            overrides = []
        resolved, run = load_run(config, overrides)
        if task.context.job_id is not None and resolved.cluster.nodes != task.context.num_nodes:
            overrides = [*overrides, f"cluster.nodes={task.context.num_nodes}"]
            resolved, run = load_run(config, overrides)
        if task.context.job_id is not None:
            prepare_task(resolved.cluster, task.context.num_nodes)
        if check and task.context.restarts == 0:
            check_run(config, overrides, task.context)
        if isinstance(config, RunConfig) or not Path(config).is_dir():
            task.save_config(resolved)
            code = run_node(resolved, context=task.context, stop=stop)
        else:  # The directory may have moved, so its config does not lead to it.
            code = run_node(run.path, overrides, context=task.context, stop=stop)
        if code == STOPPED:
            task.exit_unfinished(stop, run.path)
    if code != DONE:
        cause = f": {error}" if (error := last_error(run)) else ""
        raise RuntimeError(f"{run.path}: the run failed{cause}. See {run.path / 'logs'}.")
    return Run(run.path)


def run_here(
    config: ConfigSource,
    overrides: Overrides = (),
    *,
    check: bool = True,
) -> int:
    """Train on this machine, without Slurm, and return when the run has ended.

    Calling it again resumes an unfinished run. Call it from the main thread, because it handles
    signals. To read the results, use `Run.of(config, overrides)`.

    Args:
        config: A `RunConfig`, a YAML file, or the directory of a run to resume.
        overrides: Changes to the config, as for `submit`.
        check: Run the preflight checks first, as for `submit`.

    Returns:
        The exit code of `megadistill train`: 0 if the run is done, 75 if it was stopped and can
        be resumed, and 1 if it failed.

    Raises:
        ValueError: The run cannot start, its directory holds a different run, or it is already
            running.
    """
    overrides = override_strings(overrides)
    context = local_context()
    if caller_shard() is None and (warning := local_run_warning(os.environ)):
        log.warning("Warning: %s", warning)
    if check:
        _check_and_download(config, overrides, context)
    resolved, run = load_run(config, overrides)
    was_done = run.has_done(resolved)
    if isinstance(config, RunConfig):
        code = run_node(resolved, context=context)
    else:
        code = run_node(os.fspath(config), overrides, context=context)
    if was_done:  # No trainer has run, so none has printed the run's warnings.
        for line in closing_lines(read_alarms(run)):
            show(f"{line}\n")
    return code


def _check_and_download(
    source: ConfigSource, overrides: Overrides, context: NodeContext | None = None
) -> None:
    """Run the preflight checks, and download the models and datasets that they find missing."""
    config, _ = load_run(source, overrides)
    try:
        check_run(source, overrides, context)
    except ConfigError:
        if not download_missing(config):
            raise
    else:
        return
    check_run(source, overrides, context)
