"""This process's position in its job, and helpers to query Slurm and requeue the job."""

import os
import re
import secrets
import shutil
import socket
import subprocess
import time
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from megadistill.launch.runtime.processes import slurm_signals_blocked

LOCALHOST = "127.0.0.1"
OUTPUT_SETTINGS = (
    "SQUEUE_",
    "SACCT_",
    "SINFO_",
    "SCONTROL_",
    "SLURM_TIME_FORMAT",
)
"""Prefixes of the variables that change the default output of Slurm's commands. For example,
SQUEUE_FORMAT or SQUEUE_STATES could hide jobs from us.
"""
CONTROLLER_UNREACHABLE = re.compile(
    r"contact|timed out|Unexpected message|[Cc]onnect|Communication|Zero Bytes"
)
"""Matches the errors that Slurm's commands print while the controller is unreachable."""
REQUEUE_PATIENCE_S = 120.0
REQUEUE_EVERY_S = 2.0
FIRST_PORT = 20000
"""Start of the range of rendezvous ports, which is below the kernel's ephemeral ports."""
NUM_PORTS = 10000


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeContext:
    """One node's position in a launch. All fields except `node` are the same on every node."""

    node: int
    """Index of this node, from 0."""
    num_nodes: int
    hosts: tuple[str, ...]
    """Host names of all nodes, in order."""
    launch_id: str
    """Unique for each start of a job, including each restart after a requeue."""
    job_id: str | None = None
    """The Slurm job ID in the form that scontrol accepts; None without Slurm."""
    restarts: int = 0
    """Number of times that Slurm has requeued the job."""
    second_component: int = 0
    """Number of trailing nodes that form the second component of a heterogeneous job."""
    warning_s: int | None = None
    """Seconds from Slurm's warning to the time limit, if a user's submitit executor has set them.
    They then replace `cluster.signal_seconds`.
    """

    @property
    def host(self) -> str:
        return self.hosts[self.node]

    @property
    def may_requeue(self) -> bool:
        return self.job_id is not None


def local_context() -> NodeContext:
    """Return the context of a run on this machine alone, without Slurm."""
    return NodeContext(
        node=0, num_nodes=1, hosts=(LOCALHOST,), launch_id=f"local-{secrets.token_hex(8)}"
    )


def slurm_context(environment: Mapping[str, str] = os.environ) -> NodeContext:
    """Build this task's context from the variables that `srun` sets.

    `MEGADISTILL_LAUNCH`, if the job script sets it, distinguishes two jobs with the same ID. IDs
    start from 1 again when a cluster's state is wiped.
    """
    if "SLURM_STEP_ID" not in environment:
        raise ValueError(
            "SLURM_STEP_ID: not set. Start this command with srun, or use `megadistill train` to "
            "run without Slurm."
        )
    if environment.get("SLURM_LOCALID", "0") != "0":
        raise ValueError(
            f"SLURM_LOCALID: found {environment['SLURM_LOCALID']}, expected one task per node. "
            "Use --ntasks-per-node=1, because each task starts its node's processes itself."
        )
    job = environment["SLURM_JOB_ID"]
    restarts = environment.get("SLURM_RESTART_COUNT", "0")
    nonce = environment.get("MEGADISTILL_LAUNCH", "")
    hosts, second = component_hosts(environment)
    return NodeContext(
        node=int(environment["SLURM_NODEID"]),
        num_nodes=len(hosts),
        hosts=hosts,
        launch_id="-".join(
            part for part in (job, restarts, environment["SLURM_STEP_ID"], nonce) if part
        ),
        job_id=own_job(environment),
        restarts=int(restarts),
        second_component=second,
    )


def component_hosts(environment: Mapping[str, str]) -> tuple[tuple[str, ...], int]:
    """Return the job's hosts in SLURM_NODEID order, and the size of its second component.

    In a heterogeneous job (`sbatch ... : ...`), node IDs count the first component first, whereas
    Slurm's combined node list is sorted by name.
    """
    components = environment.get("SLURM_HET_SIZE", "1")
    if components == "1":
        names = environment.get("SLURM_STEP_NODELIST", environment["SLURM_JOB_NODELIST"])
        return _listed_hosts(environment, "MEGADISTILL_HOSTS") or expand_hosts(names), 0
    if components != "2":
        raise ValueError(
            f"SLURM_HET_SIZE: found {components} components, expected 2: trainers, then engines"
        )
    first, second = (
        _listed_hosts(environment, f"MEGADISTILL_HOSTS_HET_GROUP_{group}")
        or expand_hosts(environment[f"SLURM_JOB_NODELIST_HET_GROUP_{group}"])
        for group in range(2)
    )
    if environment.get("SLURM_NNODES") != str(len(first) + len(second)):
        raise ValueError(
            f"SLURM_NNODES: found {environment.get('SLURM_NNODES')} in this step, expected the "
            f"{len(first) + len(second)} nodes of both components (srun --het-group=0,1)"
        )
    return (*first, *second), len(second)


def _listed_hosts(environment: Mapping[str, str], name: str) -> tuple[str, ...]:
    """Read the host names that the job script expanded for a container, which has no scontrol."""
    return tuple(host for host in environment.get(name, "").split(",") if host)


def expand_hosts(node_list: str) -> tuple[str, ...]:
    """Expand a node list such as `node[1-3]` to host names.

    Raises `ValueError` in a container that the job script did not prepare.
    """
    if shutil.which("scontrol") is not None:
        return tuple(run_slurm_command(["scontrol", "show", "hostnames", node_list]).stdout.split())
    listed = _listed_hosts(os.environ, "MEGADISTILL_HOSTS")
    if listed and node_list == os.environ.get("SLURM_JOB_NODELIST"):
        return listed
    raise ValueError(
        f"Cannot expand the node list {node_list} without scontrol or MEGADISTILL_HOSTS. To run in "
        "a container, set cluster.container. For the job scripts, set MEGADISTILL_CONTAINER or "
        "MEGADISTILL_SRUN_OPTIONS."
    )


def run_slurm_command(
    command: Sequence[str], *, check: bool = True, timeout_s: float = 60.0, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a Slurm command with `text` as its input and capture its output.

    The user's `OUTPUT_SETTINGS` are ignored. Raises `FileNotFoundError` or
    `subprocess.SubprocessError`.
    """
    environment = {k: v for k, v in os.environ.items() if not k.startswith(OUTPUT_SETTINGS)}
    if cluster := environment.get("SBATCH_CLUSTERS"):  # Only sbatch reads this variable.
        environment.setdefault("SLURM_CLUSTERS", cluster)
    return subprocess.run(
        command,
        input=text,
        capture_output=True,
        text=True,
        check=check,
        timeout=timeout_s,
        env=environment,
    )


def command_output(command: Sequence[str], timeout_s: float = 60.0) -> str:
    """Return the output of a Slurm command, or "" if it fails or is not installed."""
    try:
        return run_slurm_command(command, timeout_s=timeout_s).stdout
    except OSError, subprocess.SubprocessError:
        return ""


def complaint_of(*command: str, text: str = "") -> str | None:
    """Run a Slurm command and return its error message, or None if it succeeds."""
    try:
        answer = run_slurm_command(command, check=False, text=text)
    except subprocess.TimeoutExpired as error:
        return str(error)
    return None if answer.returncode == 0 else answer.stderr.strip()


def own_job(environment: Mapping[str, str]) -> str:
    """Return the ID that identifies this job to scontrol, and no other task of its array.

    SLURM_JOB_ID is not enough: for the last task of an array, it is the ID of the whole array.
    """
    if "SLURM_ARRAY_JOB_ID" in environment:
        return f"{environment['SLURM_ARRAY_JOB_ID']}_{environment['SLURM_ARRAY_TASK_ID']}"
    return environment["SLURM_JOB_ID"]


def requeue(job_id: str, behind: Sequence[str] = ()) -> str | None:
    """Requeue a job; return None on success, or else the reason for the failure.

    `behind` lists jobs that must end first, in any state. The job holds no nodes until then. A
    cancelled job is not requeued, because scontrol would revive it.
    """
    if shutil.which("scontrol") is None:
        return ask_job_script(behind)
    if is_cancelled(job_id):
        return "it was cancelled"
    if "MEGADISTILL_REQUEUE_COUNT" in os.environ:  # The script submits a successor instead.
        return ask_job_script(behind)
    if not behind:
        return _scontrol_with_retries("requeue", job_id)
    # requeuehold makes Slurm signal this process and its children, including the later commands.
    with slurm_signals_blocked():
        problem = _scontrol_with_retries("requeuehold", job_id)
        if problem is None:
            # Only a pending job accepts a dependency. If Slurm has already forgotten those jobs,
            # the update fails and there is nothing to wait for.
            after = f"Dependency=afterany:{':'.join(behind)}"
            _scontrol_with_retries("update", f"JobId={job_id}", after)
            # If this fails, the job stays held until someone releases it.
            problem = _scontrol_with_retries("release", job_id)
    return problem


def _scontrol_with_retries(*arguments: str) -> str | None:
    """Run scontrol, retrying while the controller is unreachable; return its error or None."""
    deadline = time.monotonic() + REQUEUE_PATIENCE_S
    while True:
        problem = complaint_of("scontrol", *arguments)
        if not problem or not CONTROLLER_UNREACHABLE.search(problem) or time.monotonic() > deadline:
            return problem
        time.sleep(REQUEUE_EVERY_S)


def is_cancelled(job_id: str) -> bool:
    """Return whether Slurm is terminating the job for a reason other than its time limit.

    During termination the state is COMPLETING, whatever the reason.
    """
    command = ["squeue", "--noheader", "--states=all", f"--jobs={job_id}", "--format=%T %L"]
    state, _, time_left = command_output(command).strip().partition(" ")
    at_limit = time_left.startswith(("0:", "INVALID"))
    return state == "CANCELLED" or (state == "COMPLETING" and not at_limit)


def ask_job_script(behind: Sequence[str] = ()) -> str | None:
    """Ask the job script to requeue the job, or to submit a successor `behind` these jobs.

    The script checks for the file that MEGADISTILL_REQUEUE names. Returns an error message or None.
    """
    request_file = os.environ.get("MEGADISTILL_REQUEUE")
    if request_file is None:
        return "scontrol is not available and the job script did not set MEGADISTILL_REQUEUE"
    Path(request_file).write_text("".join(f":{job}" for job in behind), encoding="utf-8")
    return None


def rendezvous_port(context: NodeContext, attempt: int) -> int:
    """Choose a free port for torch.distributed on this node, which hosts rank 0.

    Under Slurm, jobs may share a node and start at the same time, so the search starts at a port
    derived from the launch.
    """
    if context.job_id is None:
        return free_port()
    start = zlib.crc32(f"{context.job_id}/{context.launch_id}/{attempt}".encode())
    for offset in range(100):
        port = FIRST_PORT + (start + offset) % NUM_PORTS
        if is_free(port):
            return port
    raise RuntimeError(
        f"{context.host}: no free port among the 100 starting at {FIRST_PORT + start % NUM_PORTS}"
    )


def free_port() -> int:
    """Return an unused port on this machine."""
    with socket.socket() as sock:
        sock.bind((LOCALHOST, 0))
        port: int = sock.getsockname()[1]
        return port


def is_free(port: int) -> bool:
    """Return whether `port` can be bound on all interfaces."""
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("", port))
        except OSError:
            return False
        return True
