"""The task of a job that a user's own submitit executor has submitted.

submitit's handler for its warning signal pickles the function and requeues the job at once, which
would kill the trainers in the middle of a step. We therefore handle that signal ourselves, and the
first node requeues the job once the checkpoint is complete.
"""

import os
import re
import signal
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn, Self

import submitit
from submitit.local.local import LOCAL_REQUEUE_RETURN_CODE

from megadistill.common.utils.atomic import atomic_file
from megadistill.config import RunConfig, dump
from megadistill.launch.runtime.node_context import NodeContext, local_context, slurm_context
from megadistill.launch.runtime.stopping import STOPPED, StopRequest, warning_reason

SIGNAL_OPTION = re.compile(r"^#SBATCH --signal=(?:SIG)?([A-Z]\w+)@(\d+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """This process's place in a submitit job."""

    cluster: str
    """The executor's name, such as `slurm`, `local` or `debug`."""
    context: NodeContext
    warning: signal.Signals
    """The signal that announces the time limit or preemption."""
    config_file: Path | None = None
    """A Slurm job's copy of its config, which later edits of the YAML file do not reach."""

    @classmethod
    def begin(cls) -> Self:
        """Describe the running task. Raises `ValueError` unless there is one for each node."""
        try:
            job = submitit.JobEnvironment()
        except RuntimeError:
            raise ValueError(
                "run_task: this is not a submitit job. Pass the function to an executor's "
                "`submit`, or call `run_here` to train on this machine."
            ) from None
        if job.num_tasks > job.num_nodes:
            raise ValueError(
                f"tasks_per_node: found {job.num_tasks} tasks on {job.num_nodes} node(s), expected "
                "one per node. Set tasks_per_node=1, because each task starts its node's processes."
            )
        name = job.USR_SIG
        if job.cluster != "slurm":
            warning = signal.Signals[f"SIG{name}"]
            return cls(cluster=job.cluster, context=local_context(), warning=warning)
        script = job.paths.submission_file
        context = slurm_context()
        # Slurm reuses job IDs after its state is wiped.
        context = replace(context, launch_id=f"{context.launch_id}-{script.stat().st_mtime:.0f}")
        if option := SIGNAL_OPTION.search(script.read_text(encoding="utf-8")):
            name = option[1]
            context = replace(context, warning_s=int(option[2]))
        # submitit would take the error of an earlier start for this one's result.
        job.paths.result_pickle.unlink(missing_ok=True)
        return cls(
            cluster=job.cluster,
            context=context,
            warning=signal.Signals[f"SIG{name}"],
            config_file=job.paths.folder / f"{job.job_id}_config.yaml",
        )

    @property
    def saved_config(self) -> Path | None:
        """The config that an earlier start of this job has saved."""
        file = self.config_file
        return file if file and self.context.restarts and file.exists() else None

    def save_config(self, config: RunConfig) -> None:
        if self.config_file is not None and self.context.node == 0:
            # The executor's folder is not private, unlike the run directory.
            with atomic_file(self.config_file) as temporary:
                temporary.touch(mode=0o600)
                temporary.write_text(dump(config), encoding="utf-8")

    def exit_unfinished(self, stop: StopRequest, run: Path) -> NoReturn:
        """End a task whose run has stopped, in a way that lets the job start again.

        With a result or an error on disk, submitit would consider the job finished.
        """
        message = f"{run}: the run has stopped before its last step."
        if self.cluster == "slurm":
            code = STOPPED
        elif self.cluster == "local" and stop.reason == warning_reason(self.warning):
            code = LOCAL_REQUEUE_RETURN_CODE
        else:
            raise RuntimeError(f"{message} Submit it again to resume.")
        sys.stderr.write(f"{message} Unless the job was requeued, submit it again to resume.\n")
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
