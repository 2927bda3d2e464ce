"""The per-node checks of `megadistill doctor`, which run in a small job.

Each node writes its results to a JSON file. As in a run, the nodes coordinate only through the
shared directory.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType

import psutil

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.installation import compiler_problem, has_cuda_vllm
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.listening import TOKEN_DIRECTORY
from megadistill.common.utils.locks import is_locked, try_lock
from megadistill.config.cluster import ClusterConfig
from megadistill.launch.runtime.compile_caches import NODE_CACHES
from megadistill.launch.runtime.network import (
    INTERFACE_VARIABLE,
    NodeAddress,
    connection_problem,
    node_address,
)
from megadistill.launch.runtime.node_context import (
    NodeContext,
    own_job,
    rendezvous_port,
    slurm_context,
)

PATIENCE_S = 120.0
"""NFS may take 60 s to show another node's new file."""
ALL_REDUCE_S = 180.0
OWN_GROUPS = Path("/proc/self/cgroup")
CGROUPS = Path("/sys/fs/cgroup")
OUT_OF_MEMORY = re.compile(r"^oom_kill [1-9]", re.MULTILINE)
MOUNTS = Path("/proc/self/mounts")
FUSE_IMAGE = re.compile(r" (/|\S*/session/rootfs) fuse\.squashfuse")
FUSE_SERVER = re.compile(r"\S*squashfuse\S* .*/session/rootfs$")
DEFAULT_CACHES = {
    "HF_HOME": "{cache}/huggingface",
    **dict.fromkeys(NODE_CACHES, "{tmp}"),
    "FLASHINFER_WORKSPACE_BASE": "~",
    "TILELANG_CACHE_DIR": "~/.tilelang/cache",
}
"""The default cache directory for each variable; {cache} is XDG_CACHE_HOME, {tmp} TMPDIR."""


@dataclass(slots=True, kw_only=True)
class NodeReport:
    """The results of one node's checks; None if a value could not be measured."""

    host: str
    canary_s: float | None = None
    """Seconds until a file from every other node was visible here."""
    skew_s: float | None = None
    """This node's clock minus the file server's clock, in seconds."""
    locks: bool = False
    """Whether file locks held on this and the other nodes are enforced here."""
    signal_s: float | None = None
    """Seconds until SIGUSR1 arrived: since the request on node 0, since being ready elsewhere."""
    can_signal: bool = True
    """False without scancel, as in a container, or if the signal would unmount the image."""
    has_fuse_image: bool = False
    """Whether the container's files come from a FUSE process, which Slurm's signals kill."""
    address: str = ""
    """The address and interface that a run would use here."""
    network_problem: str | None = None
    """Why this node has no such address, or cannot connect to another node's."""
    compiler_problem: str | None = None
    """Why Triton could not compile here."""
    unwritable_caches: list[str] = field(default_factory=list)
    gpus: list[str] | None = None
    """One nvidia-smi line per GPU: name, memory and uncorrected ECC errors."""
    all_reduce: str = ""
    """The last line of the bandwidth test: its result on node 0, or its error."""


def check_task(folder: str | Path) -> int:
    """Run the checks in one task of the job. submitit calls this on every node."""
    check_node(Path(folder), slurm_context())
    return 0


def check_node(folder: Path, context: NodeContext) -> None:
    """Run all checks on this node. Every node must run them in the same order."""
    arrived: list[float] = []

    def handle_signal(_number: int, _frame: FrameType | None) -> None:
        arrived.append(time.monotonic())

    signal.signal(signal.SIGUSR1, handle_signal)
    report = NodeReport(host=context.host)
    start = time.monotonic()
    with (folder / f"lock-{context.node}").open("w") as lock_file:
        try_lock(lock_file.fileno())
        canary = folder / f"canary-{context.node}"
        canary.touch()
        report.skew_s = time.time() - canary.stat().st_mtime
        nodes = range(context.num_nodes)
        if await_all([folder / f"canary-{node}" for node in nodes]):
            report.canary_s = time.monotonic() - start
            report.locks = all(is_locked(folder / f"lock-{node}") for node in nodes)
        report.gpus = gpu_lines()
        report.compiler_problem = compiler_problem()
        report.unwritable_caches = unwritable_caches()
        report.has_fuse_image = has_fuse_image()
        report.can_signal = shutil.which("scancel") is not None and not report.has_fuse_image
        if context.job_id is not None and report.can_signal:
            report.signal_s = time_signal(folder, context, arrived)
        # This waits for all nodes, so none releases its lock before the others have tested it.
        if check_network(folder, context, report):
            check_all_reduce(folder, context, report)
    write_atomic(folder / f"node-{context.node}.json", json.dumps(asdict(report)), sync=False)


def await_all(files: list[Path]) -> bool:
    """Wait for all files to exist; return False after `PATIENCE_S`."""
    return await_true(lambda: all(file.exists() for file in files))


def await_true(happened: Callable[[], bool]) -> bool:
    """Wait until `happened()` is true; return False after `PATIENCE_S`."""
    deadline = time.monotonic() + PATIENCE_S
    while not happened():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def time_signal(folder: Path, context: NodeContext, arrived: list[float]) -> float | None:
    """Time the delivery of SIGUSR1, Slurm's time limit warning, which node 0 requests."""
    (folder / f"ready-{context.node}").touch()
    start = time.monotonic()
    ready = [folder / f"ready-{node}" for node in range(context.num_nodes)]
    if context.node == 0 and await_all(ready):
        start = time.monotonic()
        command = ["scancel", "--signal=USR1", own_job(os.environ)]
        subprocess.run(command, check=False, timeout=PATIENCE_S)
    return arrived[0] - start if await_true(lambda: bool(arrived)) else None


def has_fuse_image() -> bool:
    """Return whether squashfuse serves the root directory, or Apptainer's layer below it."""
    if FUSE_IMAGE.search(MOUNTS.read_text(errors="replace")):
        return True
    # An overlay hides that mount, but its server is a child of the runtime that started us.
    for ancestor in psutil.Process().parents():
        with suppress(psutil.Error):
            if any(FUSE_SERVER.match(" ".join(child.cmdline())) for child in ancestor.children()):
                return True
    return False


def unwritable_caches() -> list[str]:
    """List the cache directories that this process cannot write or create, as VARIABLE=path."""
    places = {"cache": os.environ.get("XDG_CACHE_HOME") or "~/.cache", "tmp": tempfile.gettempdir()}
    unwritable = []
    for name, default in DEFAULT_CACHES.items():
        path = Path(os.environ.get(name) or default.format(**places)).expanduser().absolute()
        # Unlike Path.exists, os.path.exists never raises PermissionError.
        existing = next(filter(os.path.exists, (path, *path.parents)))
        if not (existing.is_dir() and os.access(existing, os.W_OK)):
            unwritable.append(f"{name}={path}")
    return unwritable


def gpu_lines() -> list[str] | None:
    """Return one nvidia-smi line per GPU, or None if nvidia-smi is missing or fails."""
    fields = "name,memory.total,ecc.errors.uncorrected.volatile.total"
    command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"]
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    except OSError, subprocess.SubprocessError:
        return None
    return result.stdout.splitlines()


def count_gpus() -> int:
    """Count the GPUs that this process may use."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return len(gpu_lines() or [])
    return len([name for name in visible.split(",") if name])


def with_default_gpus(cluster: ClusterConfig) -> ClusterConfig:
    """Request one GPU if the count is not set but the profile or installation is for GPUs.

    Otherwise, the job would go to the CPU partition instead of the one used for training.
    """
    is_for_gpus = cluster.gpu_type or cluster.gpu_memory_gb or has_cuda_vllm()
    if "gpus_per_node" in cluster.model_fields_set or not is_for_gpus:
        return cluster
    return cluster.model_copy(update={"gpus_per_node": 1})


def ran_out_of_memory() -> bool:
    """Return whether the OOM killer has killed a process of this job on this node.

    This needs the job's cgroup (Slurm's task/cgroup plugin). Without one, the result is False.
    """
    # Since Slurm 26.05, the job's directory in cgroup v2 is named after its SLUID by default.
    names = {f"job_{os.environ.get('SLURM_JOB_ID')}", os.environ.get("SLURM_JOB_SLUID")}
    for line in OWN_GROUPS.read_text().splitlines():
        _, kind, group = line.split(":", 2)
        file = "memory.oom_control" if kind else "memory.events"  # cgroup v1 or v2
        events = CGROUPS / kind / group.lstrip("/") / file
        belongs_to_job = not names.isdisjoint(group.split("/"))
        if belongs_to_job and events.exists() and OUT_OF_MEMORY.search(events.read_text()):
            return True
    return False


def check_network(folder: Path, context: NodeContext, report: NodeReport) -> bool:
    """Test connections between the addresses that a run would use; return whether all worked.

    Runs connect in both directions: ranks to the store on node 0, and rank 0 to the engines.
    """
    nodes = range(context.num_nodes)
    listening = [folder / f"listening-{node}.json" for node in nodes]
    results = [folder / f"connected-{node}.json" for node in nodes]
    with ExitStack() as stack:
        endpoint: dict[str, str | int] = {}
        try:
            address = own_address(folder, context)
            family = socket.AF_INET6 if ":" in address.ip else socket.AF_INET
            server = stack.enter_context(socket.create_server((address.ip, 0), family=family))
            endpoint = {"ip": address.ip, "port": server.getsockname()[1]}
            report.address = f"{address.ip} on {address.interface}"
        except (ValueError, OSError) as error:
            report.network_problem = str(error)
        write_atomic(listening[context.node], json.dumps(endpoint), sync=False)
        await_all(listening)
        for file in listening if context.node == 0 else listening[:1]:
            if (peer := read_json(file)) and not report.network_problem:
                report.network_problem = connection_problem(
                    peer["ip"], peer["port"], must_listen=True
                )
        write_atomic(
            results[context.node], json.dumps({"ok": not report.network_problem}), sync=False
        )
        return await_all(results) and all((read_json(file) or {}).get("ok") for file in results)


def own_address(folder: Path, context: NodeContext) -> NodeAddress:
    """Choose this node's address as a run does: the other nodes follow node 0."""
    first = folder / "listening-0.json"
    if context.node == 0 or not await_all([first]):
        return node_address(context)
    return node_address(context, (read_json(first) or {}).get("ip", ""))


def check_all_reduce(folder: Path, context: NodeContext, report: NodeReport) -> None:
    """All-reduce a tensor over one process per node, with the store and addresses of training."""
    rendezvous_file = folder / "meeting.json"
    address = own_address(folder, context)
    if context.node == 0:
        master = {
            "MASTER_ADDR": address.ip,
            "MASTER_PORT": str(rendezvous_port(context, attempt=0)),
        }
        write_atomic(rendezvous_file, json.dumps(master), sync=False)
    elif not await_all([rendezvous_file]):
        return
    environment = {
        **os.environ,
        **json.loads(rendezvous_file.read_text()),
        "RANK": str(context.node),
        "LOCAL_RANK": "0",
        "WORLD_SIZE": str(context.num_nodes),
        "LOCAL_WORLD_SIZE": "1",
        INTERFACE_VARIABLE: address.interface,
        TOKEN_DIRECTORY: str(folder),
        "OMP_NUM_THREADS": "1",
    }
    command = [sys.executable, "-m", "megadistill.commands.verify.all_reduce"]
    try:
        result = subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=ALL_REDUCE_S,
        )
    except subprocess.TimeoutExpired:
        report.all_reduce = f"timed out after {ALL_REDUCE_S:.0f} s"
        return
    lines = (result.stdout if result.returncode == 0 else result.stderr).strip().splitlines()
    report.all_reduce = lines[-1] if lines else ""


if __name__ == "__main__":
    check_task(sys.argv[1])
