"""Jobs of Slurm through submitit, and what its queue says of them."""

import getpass
import io
import logging
import os
import secrets
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Set
from contextlib import contextmanager, redirect_stderr
from pathlib import Path
from typing import Any

import submitit
from submitit.core.utils import FailedJobError

from megadistill import recipes
from megadistill.config.cluster import ClusterConfig
from megadistill.launch.placement import SBATCH_CHOICES, Placement
from megadistill.launch.runtime.node_context import OUTPUT_SETTINGS, answer_of, ask_slurm
from megadistill.launch.sbatch_options import python_words, sbatch_parameters
from megadistill.launch.site_policy import USUAL_QOS as USUAL_QOS
from megadistill.launch.site_policy import read_policy
from megadistill.launch.site_policy import slurm_settings as slurm_settings

log = logging.getLogger(__name__)

NO_ACCOUNTING = recipes.FOLDER / "slurm" / "no_accounting"
"""Holds the stand-in for sacct."""
NOT_A_JOBS = (
    "SLURM_",
    "SLURMD_",
    "SRUN_",
    "SBATCH_",
    "MEGADISTILL_LAUNCH",
    "MEGADISTILL_SHARD",
    "MEGADISTILL_HOST",
    "MEGADISTILL_REQUEUE",
    "CUDA_VISIBLE",
)
"""Beginnings of variables that a job must not inherit from where it is submitted."""
SITE_VARIABLES = (
    # How a client finds its controller and authenticates:
    *("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS", "SBATCH_CLUSTERS", "SLURM_JWT"),
    *("SLURM_SACK_SOCKET", "SLURM_SACK_KEY", "SLURM_SACK_JWKS"),
    # Accounting and topology, which suit jobs of any size:
    *("SBATCH_WCKEY", "SBATCH_ACCTG_FREQ", "SBATCH_PROFILE", "SBATCH_CLUSTER_CONSTRAINT"),
    *("SBATCH_NETWORK", "SBATCH_REQ_SWITCH", "SBATCH_DELAY_BOOT", "SBATCH_WAIT_ALL_NODES"),
)
"""Slurm variables that every job keeps."""
JOBS = "jobs.json"
"""Notes in a stage's directory which jobs were submitted for it."""
USUAL_ARRAY_SIZE = 1001
"""MaxArraySize, unless a site changed it."""
WAIT_POLL_S = 5.0
SQUEUE_PATIENCE_S = 600.0
"""A controller may be restarting; after that long without an answer it is an error."""
PERSON_PATIENCE_S = 20.0
"""The same where a person waits for the answer."""
SETTLING_S = 60.0
"""So long jobs that are just ending are waited for; some never do."""


class SubmissionError(ValueError):
    """Slurm has not taken a job."""


class SlurmSilentError(SubmissionError):
    """Slurm's queue does not answer."""


class GangExecutor(submitit.SlurmExecutor):  # type: ignore[misc]  # submitit is not checked here
    """submitit's executor, which also shows its job script, where there is no Slurm, too."""

    @classmethod
    def affinity(cls) -> int:
        return 1  # it refuses to be made where there is no srun

    def script(self) -> str:
        text: str = self._make_submission_file_text(self._submitit_command_str, uid="script")
        return text


def batch_executor(
    name: str, cluster: ClusterConfig, root: Path, dependency: str = ""
) -> GangExecutor:
    """An executor set up as the configuration asks; its files are in a fresh folder of `root`.

    `dependency` says in Slurm's words after which jobs it starts; where that cannot be any more, it
    is cancelled.
    """
    if not str(root).isprintable() or "%" in str(root):
        raise ValueError(
            f"runs_dir: found {str(root)!r}, expected printable text without %, which Slurm fills in"
        )
    folder = root / "jobs" / f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"
    python = shlex.join(python_words(cluster))
    executor = GangExecutor(folder, python=python)
    executor.update_parameters(**sbatch_parameters(name, cluster, folder, dependency))
    return executor


def submit_task(
    executor: GangExecutor, function: Callable[..., int], *arguments: Any
) -> "submitit.Job[int]":
    """Submit a call (any: it is pickled) to be made once on every node."""
    with submission():
        return executor.submit(function, *arguments)


@contextmanager
def submission() -> Iterator[None]:
    """Inside it submitit submits; `SubmissionError`, with Slurm's own words, when it does not take a job."""
    make_sacct_usable()
    # submitit prints to stderr what it raises anyway.
    with job_environment(SBATCH_CHOICES), redirect_stderr(io.StringIO()):
        try:
            yield
        except FailedJobError as error:
            raise SubmissionError(str(error)) from None
        except FileNotFoundError as error:
            if error.filename != "sbatch":
                raise
            raise SubmissionError(
                "sbatch: no such program, expected a machine of the cluster"
            ) from None


@contextmanager
def gone_if_refused(root: Path, *, is_new: bool) -> Iterator[None]:
    """Where Slurm takes no job of what is submitted inside, a new directory is deleted again."""
    try:
        yield
    except SubmissionError:
        if is_new and root.exists() and not any(root.rglob(JOBS)):
            shutil.rmtree(root)
        raise


@contextmanager
def job_environment(hidden: Collection[str] = ()) -> Iterator[None]:
    """Reduce this process's environment to what sbatch, and so a new job, should see.

    sbatch passes on the whole environment, so a variable of the enclosing job, such as SLURM_CPUS_PER_TASK,
    would apply to the new one. Variables that would override the job script (SBATCH_TIMELIMIT,
    SBATCH_ARRAY_INX, SBATCH_EXPORT=NONE, ...) are removed too. `SITE_VARIABLES` stay, and so do
    `SBATCH_CHOICES` unless they are `hidden`.
    """
    clusters = os.environ.get("SLURM_CLUSTERS") or os.environ.get("SBATCH_CLUSTERS") or ""
    if "," in clusters or clusters.lower() == "all":
        raise SubmissionError(
            f"SLURM_CLUSTERS or SBATCH_CLUSTERS: found {clusters}, expected one cluster, because "
            "megadistill tracks its jobs by their IDs"
        )
    kept = {*SITE_VARIABLES, *SBATCH_CHOICES}.difference(hidden)
    removed = {
        name: os.environ.pop(name)
        for name in list(os.environ)
        if name.startswith((*NOT_A_JOBS, *OUTPUT_SETTINGS)) and name not in kept
    }
    try:
        yield
    finally:
        os.environ.update(removed)


def wait_for(job: "submitit.Job[int]") -> None:
    """Until the job has left the queue for good; `RuntimeError` unless it completed."""
    while job.job_id in live_jobs():
        time.sleep(WAIT_POLL_S)
    # The controller first: accounting may lag behind it, and sacct ignores SLURM_CLUSTERS.
    command = ["squeue", "--noheader", "--states=all", f"--jobs={job.job_id}", "--format=%T"]
    state = answer_of(command).partition("\n")[0].strip()
    if not state:
        job.watcher.clear()
        job.watcher.register_job(job.job_id)
        state = job.watcher.get_state(job.job_id, mode="force")
    if state != "COMPLETED":
        raise RuntimeError(
            f"job {job.job_id}: found state {state}, expected COMPLETED; "
            f"see {job.task(0).paths.stdout}"
        )


def live_jobs(patience_s: float = SQUEUE_PATIENCE_S) -> dict[str, str]:
    """Job number -> state of our jobs in the queue; an array has its number once, whatever is left.

    Patient with a controller that does not answer. Raises `SlurmSilentError` in the end.
    """
    # Without --all, jobs in hidden partitions would look finished.
    command = ["squeue", "--noheader", "--all", f"--user={getpass.getuser()}", "--format=%A %F %T"]
    deadline, waited = time.monotonic() + patience_s, False
    while True:
        try:
            answer = ask_slurm(command, timeout_s=min(60.0, max(patience_s, 1.0)))
            break
        except FileNotFoundError:
            raise SlurmSilentError(
                "squeue: no such program, expected a machine of the cluster"
            ) from None
        except subprocess.SubprocessError as error:
            if time.monotonic() > deadline:
                said = str(getattr(error, "stderr", None) or error).strip()
                raise SlurmSilentError(
                    f"squeue has failed for {patience_s:.0f} s ({' '.join(said.split())}), expected a "
                    "machine of the cluster, or SLURM_CONF to name its file"
                ) from error
            if not waited:
                log.warning("squeue does not answer, it is asked for %.0f s more", patience_s)
            waited = True
            time.sleep(min(WAIT_POLL_S, 1.0))
    found: dict[str, str] = {}
    for line in answer.stdout.splitlines():
        job, array, state = line.split()
        running = state == "RUNNING" or found.get(array) == "RUNNING"
        found |= {job: state, array: "RUNNING" if running else state}
    return found


def settled_jobs(own: Set[str], patience_s: float) -> dict[str, str]:
    """As `live_jobs`, once none of `own` is just ending: of such a job nobody knows whether it comes back."""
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
    left = [(maximum - used) // 2 for maximum, used in submit_limits(qos, partition, account)]
    return max(1, min([size, *left]))


def submit_limits(
    qos: str | None, partition: str | None = None, account: str | None = None
) -> list[tuple[int, int]]:
    """Return each submit limit that applies to such a job, with the number of jobs that count toward it.

    None stands for Slurm's default.
    """
    placement = Placement(partition=partition, account=account, qos=qos)
    return [
        (limit.maximum, limit.used) for limit in read_policy(placement, slurm_settings()).limits
    ]


def make_sacct_usable() -> None:
    """Where accounting is off, put our stand-in for sacct first on PATH; submitit calls it."""
    command = ["sacct", "--noheader", "--parsable2", "--format=JobID", "--jobs=1"]
    try:
        ask_slurm(command)
    except (FileNotFoundError, subprocess.SubprocessError):
        os.environ["PATH"] = f"{NO_ACCOUNTING}{os.pathsep}{os.environ['PATH']}"
