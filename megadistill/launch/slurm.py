"""Job submission through submitit, and queries of the Slurm queue."""

import getpass
import io
import logging
import os
import re
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from contextlib import contextmanager, redirect_stderr
from dataclasses import dataclass, field
from pathlib import Path

import submitit
from submitit.core.utils import FailedJobError

from megadistill.common.utils.hub_pins import exported_pins
from megadistill.config import shipped
from megadistill.config.cluster import ClusterConfig
from megadistill.launch.job_variables import SITE_VARIABLES, UNINHERITED_PREFIXES
from megadistill.launch.placement import SBATCH_CHOICES, Placement
from megadistill.launch.runtime.node_context import (
    OUTPUT_SETTINGS,
    command_output,
    run_slurm_command,
)
from megadistill.launch.sbatch_options import python_command, sbatch_parameters
from megadistill.launch.site_policy import read_policy, slurm_settings

log = logging.getLogger(__name__)

NO_ACCOUNTING = shipped.FOLDER / "slurm" / "no_accounting"
"""The folder with the sacct replacement for clusters without accounting."""
JOBS = "jobs.json"
"""The file in a stage's directory that records the jobs submitted for it."""
USUAL_ARRAY_SIZE = 1001
"""Slurm's default MaxArraySize."""
WAIT_POLL_S = 5.0
MAX_POLL_S = 60.0
POLL_GROWTH = 1.02
"""The growth of the interval with each poll, which prolongs a wait by at most 2%."""
SQUEUE_PATIENCE_S = 600.0
"""How long to retry squeue before giving up, since the controller may be restarting."""
PERSON_PATIENCE_S = 20.0
"""The shorter retry limit for interactive commands."""
SETTLING_S = 60.0
"""How long to wait for jobs to leave the COMPLETING state. Some never do."""
ORDINARY_REASONS = ("None", "Priority", "Resources", "Dependency", "BeginTime", "JobArrayTaskLimit")
"""Slurm's reasons for a pending job that only waits for its turn."""
PENDING_ADVICE = {
    "PartitionTimeLimit|.*MaxWallDurationPerJob": "Cancel it, and lower cluster.time_minutes.",
    "PartitionNodeLimit|.*MaxNodePerJob": "Cancel it, and change cluster.nodes.",
    "JobHeld": "It starts only after `scontrol release`.",
}
"""Advice for a blocked job, keyed by a regular expression for Slurm's pending reason."""


class SubmissionError(ValueError):
    """Slurm did not accept a job."""


class SlurmSilentError(SubmissionError):
    """The Slurm queue could not be queried."""


class GangExecutor(submitit.SlurmExecutor):  # type: ignore[misc]  # submitit is not type-checked
    """A submitit executor that can also render its job script on a machine without Slurm."""

    @classmethod
    def affinity(cls) -> int:
        return 1  # The base class cannot be constructed without srun.

    def script(self) -> str:
        text: str = self._make_submission_file_text(self._submitit_command_str, uid="script")
        return text


def batch_executor(
    name: str, cluster: ClusterConfig, root: Path, dependency: str = ""
) -> GangExecutor:
    """Create an executor for the `cluster` settings, with its files in a new folder in `root`.

    `dependency` is the value of sbatch's --dependency. The job is cancelled if the dependency can
    no longer be satisfied.
    """
    if not str(root).isprintable() or "%" in str(root):
        raise ValueError(
            f"runs_dir: found {str(root)!r}, expected printable text without %, which Slurm "
            "expands in file names"
        )
    folder = root / "jobs" / f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"
    executor = GangExecutor(folder, python=python_command(cluster))
    executor.update_parameters(**sbatch_parameters(name, cluster, folder, dependency))
    return executor


def submit_task(
    executor: GangExecutor, function: Callable[..., int], *arguments: str | float
) -> submitit.Job[int]:
    """Submit a job that calls `function` once on every node.

    The arguments are pickled, and the job may run in another environment, so they must be plain
    values.
    """
    with submission():
        return executor.submit(function, *arguments)


@contextmanager
def submission() -> Iterator[None]:
    """Prepare the environment for submitit, and turn a rejection into a `SubmissionError`.

    The error carries Slurm's own message.
    """
    make_sacct_usable()
    # submitit also prints the errors that it raises, so discard its stderr.
    with job_environment(SBATCH_CHOICES), exported_pins(), redirect_stderr(io.StringIO()):
        try:
            yield
        except FailedJobError as error:
            raise SubmissionError(str(error)) from None
        except FileNotFoundError as error:
            if error.filename != "sbatch":
                raise
            raise SubmissionError(
                "sbatch: command not found. Run this on a machine of the Slurm cluster."
            ) from None


@contextmanager
def delete_if_rejected(root: Path, *, is_new: bool) -> Iterator[None]:
    """Delete a newly created `root` if Slurm accepts none of the jobs submitted in the block."""
    try:
        yield
    except SubmissionError:
        if is_new and root.exists() and not any(root.rglob(JOBS)):
            shutil.rmtree(root)
        raise


@contextmanager
def job_environment(hidden: Collection[str] = ()) -> Iterator[None]:
    """Reduce this process's environment to what sbatch, and so a new job, should see.

    sbatch passes on the whole environment, so a variable of the enclosing job, such as
    SLURM_CPUS_PER_TASK, would apply to the new one. Variables that would override the job script
    (SBATCH_TIMELIMIT, SBATCH_ARRAY_INX, SBATCH_EXPORT=NONE, ...) are removed too. `SITE_VARIABLES`
    stay, and so do `SBATCH_CHOICES` unless they are `hidden`.
    """
    clusters = os.environ.get("SLURM_CLUSTERS") or os.environ.get("SBATCH_CLUSTERS") or ""
    if "," in clusters or clusters.lower() == "all":
        raise SubmissionError(
            f"SLURM_CLUSTERS or SBATCH_CLUSTERS: found {clusters}, expected one cluster, because "
            "megadistill tracks its jobs by their IDs"
        )
    preserved = {*SITE_VARIABLES, *SBATCH_CHOICES}.difference(hidden)
    removed = {
        name: os.environ.pop(name)
        for name in list(os.environ)
        if name.startswith((*UNINHERITED_PREFIXES, *OUTPUT_SETTINGS)) and name not in preserved
    }
    try:
        yield
    finally:
        os.environ.update(removed)


@dataclass(slots=True)
class QueueWait:
    """The pauses of one wait for jobs. They grow, because every squeue burdens the controller."""

    interval_s: float = field(default_factory=lambda: WAIT_POLL_S)
    _logged: set[str] = field(default_factory=set)

    def pause(self, jobs: Mapping[str, str]) -> None:
        """Sleep until the next query. If all `jobs` are pending, first log any new reasons."""
        if set(jobs.values()) == {"PENDING"}:
            for line in describe_pending(jobs):
                if line not in self._logged:
                    self._logged.add(line)
                    log.warning("%s", line)
        time.sleep(self.interval_s)
        self.interval_s = min(POLL_GROWTH * self.interval_s, MAX_POLL_S)


def wait_for(job: submitit.Job[int]) -> None:
    """Wait for the job and its successors. Raises `RuntimeError` unless the last one completed."""
    waiting = QueueWait()
    while True:
        while state := live_jobs().get(job.job_id):
            waiting.pause({job.job_id: state})
        successor = next(job.paths.folder.glob(f"{job.job_id}_successor_*"), None)
        if successor is None:
            break
        job = submitit.SlurmJob(job.paths.folder, successor.name.rpartition("_")[2])
    # Ask the controller first: accounting may lag behind it, and sacct ignores SLURM_CLUSTERS.
    command = ["squeue", "--noheader", "--states=all", f"--jobs={job.job_id}", "--format=%T"]
    state = command_output(command).partition("\n")[0].strip()
    if not state:
        job.watcher.clear()
        job.watcher.register_job(job.job_id)
        state = job.watcher.get_state(job.job_id, mode="force")
    if state != "COMPLETED":
        raise RuntimeError(
            f"job {job.job_id} ended in state {state} instead of COMPLETED. "
            f"See {job.task(0).paths.stdout}"
        )


def live_jobs(patience_s: float = SQUEUE_PATIENCE_S) -> dict[str, str]:
    """Return the states of this user's queued and running jobs, by job ID.

    An array appears under its own ID as long as any of its tasks remains. If the controller does
    not respond, retries for `patience_s` seconds and then raises `SlurmSilentError`.
    """
    # Without --all, jobs in hidden partitions would look finished.
    command = ["squeue", "--noheader", "--all", f"--user={getpass.getuser()}", "--format=%A %F %T"]
    deadline = time.monotonic() + patience_s
    warned = False
    while True:
        try:
            result = run_slurm_command(command, timeout_s=min(60.0, max(patience_s, 1.0)))
            break
        except FileNotFoundError:
            raise SlurmSilentError(
                "squeue: command not found. Run this on a machine of the Slurm cluster."
            ) from None
        except subprocess.SubprocessError as error:
            if time.monotonic() > deadline:
                detail = " ".join(str(getattr(error, "stderr", None) or error).split())
                raise SlurmSilentError(
                    f"squeue has failed for {patience_s:.0f} s ({detail}). Run this on a machine "
                    "of the Slurm cluster, or set SLURM_CONF to the cluster's slurm.conf."
                ) from error
            if not warned:
                log.warning("squeue is not responding; retrying for up to %.0f s", patience_s)
            warned = True
            time.sleep(min(WAIT_POLL_S, 1.0))
    states: dict[str, str] = {}
    for line in result.stdout.splitlines():
        job, array, state = line.split()
        running = state == "RUNNING" or states.get(array) == "RUNNING"
        states |= {job: state, array: "RUNNING" if running else state}
    return states


def describe_pending(jobs: Mapping[str, str]) -> list[str]:
    """Say why jobs are pending, given their states, unless they only wait for their turn."""
    pending = [job for job, state in jobs.items() if state == "PENDING"]
    if not pending:
        return []
    command = ["squeue", "--noheader", "--all", f"--jobs={','.join(pending)}", "--format=%F %r"]
    lines = []
    for row in dict.fromkeys(command_output(command, PERSON_PATIENCE_S).splitlines()):
        job, _, reason = row.partition(" ")
        if reason not in ORDINARY_REASONS:
            advice = (text for pattern, text in PENDING_ADVICE.items() if re.match(pattern, reason))
            lines.append(" ".join([f"Job {job} is pending ({reason}).", *advice]))
    return lines


def settled_jobs(own: Set[str], patience_s: float) -> dict[str, str]:
    """Return `live_jobs` once none of the jobs in `own` is COMPLETING, or after `SETTLING_S`.

    While a job is in that state, it is unknown whether it will be requeued.
    """
    deadline = time.monotonic() + SETTLING_S
    while True:
        live = live_jobs(patience_s)
        if time.monotonic() > deadline or not any(live.get(job) == "COMPLETING" for job in own):
            return live
        time.sleep(WAIT_POLL_S)


def array_room(qos: str | None, partition: str | None = None, account: str | None = None) -> int:
    """Return how many tasks an array may have now; further shards share tasks.

    That is MaxArraySize, or half of what the submit limits leave, because other stages follow.
    """
    size = int(slurm_settings().get("MaxArraySize", USUAL_ARRAY_SIZE)) - 1
    available = [(maximum - used) // 2 for maximum, used in submit_limits(qos, partition, account)]
    return max(1, min([size, *available]))


def submit_limits(
    qos: str | None, partition: str | None = None, account: str | None = None
) -> list[tuple[int, int]]:
    """Return each submit limit for such a job, with the number of jobs that count toward it.

    An argument of None stands for Slurm's default.
    """
    placement = Placement(partition=partition, account=account, qos=qos)
    return [
        (limit.maximum, limit.used) for limit in read_policy(placement, slurm_settings()).limits
    ]


def make_sacct_usable() -> None:
    """Put our sacct replacement first on PATH if accounting is off, because submitit needs it."""
    command = ["sacct", "--noheader", "--parsable2", "--format=JobID", "--jobs=1"]
    try:
        run_slurm_command(command)
    except OSError, subprocess.SubprocessError:
        os.environ["PATH"] = f"{NO_ACCOUNTING}{os.pathsep}{os.environ['PATH']}"
