"""The `cluster` section: a job's Slurm request and the site's settings."""

import os
import re
from collections.abc import Iterator, Sequence
from typing import Annotated, Literal, Self

from pydantic import Field

from megadistill.config.fields import Config, NaturalInt, PositiveInt
from megadistill.config.variables import (
    expand,
    expand_name,
    in_dependency_order,
    split,
    split_assignment,
)

SBATCH_OPTION = re.compile(r"--([a-z][a-z0-9-]*)(?:=(.+))?")
SET_BY = {
    **{name: f"cluster.{name}" for name in ("partition", "account", "qos", "constraint", "nodes")},
    **dict.fromkeys(("gpus", "gpus-per-node", "gpus-per-task"), "cluster.gpus_per_node"),
    "cpus-per-task": "cluster.cpus_per_node",
    "time": "cluster.time_minutes",
    "signal": "cluster.signal_seconds",
    "no-requeue": "cluster.requeue",
    "clusters": "the variable SLURM_CLUSTERS",
}
"""sbatch options that must be given through their own setting, because other code reads it."""
RESERVED = (
    "array",
    "dependency",
    "ntasks",
    "ntasks-per-node",
    "wrap",
    "output",
    "error",
    "open-mode",
    "parsable",
    "quiet",
    "test-only",
    "wait",
)
"""sbatch options that would keep megadistill from tracking or requeuing its jobs."""


def check_sbatch_options(options: Sequence[str]) -> Iterator[str]:
    """Report every free-form sbatch option that cannot be used."""
    for option in options:
        match = SBATCH_OPTION.fullmatch(option) if option.isprintable() else None
        found = f"sbatch_options: found {option!r}"
        if match is None:
            yield f"{found}, expected one long option, --name or --name=value"
        elif match[1] in SET_BY:
            yield f"{found}; use {SET_BY[match[1]]} instead"
        elif match[1] in RESERVED:
            yield f"{found}, which would keep megadistill from tracking or requeuing the job"
        elif match[1] == "gres" and re.search(r"(^|,)gpu(:|,|$)", match[2] or ""):
            yield f"{found}; request GPUs with cluster.gpus_per_node and cluster.gpu_option: gres"


class ContainerConfig(Config):
    """The container in which a job's processes run. The job expands variables in its settings."""

    kind: Literal["pyxis", "apptainer", "singularity", "edf"]
    """The container runtime. `pyxis` is Pyxis with Enroot, `apptainer` and `singularity` run the
    command of that name, and `edf` is CSCS's Container Engine (`srun --environment`).
    """
    image: str
    """The image: a squashfs or SIF file, or a name in a registry. For `edf`, the name or path of
    the environment definition file.
    """
    mounts: list[str] = Field(default_factory=list)
    """Bind mounts, as `directory` or `directory:inside[:flags]`. They must include the run
    directory.
    """
    python: str = "python3"
    """The Python interpreter in the image that has megadistill installed."""
    options: list[str] = Field(default_factory=list)
    """Additional arguments for the runtime, such as `--container-writable` or `--no-home`."""
    share_caches: bool = False
    """Mount the submitting user's `HF_HOME` and `MEGADISTILL_CACHE`, and keep the caches of
    FlashInfer, TileLang and CUDA in the latter. Needed when the container has no writable home
    directory.
    """

    def contradictions(self) -> Iterator[str]:
        if self.kind == "edf" and (self.mounts or self.share_caches):
            yield (
                "kind: found 'edf' with mounts or share_caches; list the directories in the "
                "environment definition file instead"
            )


class CpuJobsConfig(Config):
    """Slurm options for jobs without GPUs: scoring, reports, and stages with `gpus_per_node: 0`."""

    partition: str | None = None
    """Defaults to `cluster.partition`."""
    account: str | None = None
    """Defaults to `cluster.account`."""
    qos: str | None = None
    """Defaults to your default QOS. `cluster.qos` is not inherited, because it may require GPUs."""
    constraint: str | None = None
    """Unset by default. `cluster.constraint` is not inherited, because it usually selects GPU
    nodes.
    """
    sbatch_options: list[str] | None = None
    """If set, replaces `cluster.sbatch_options` for these jobs."""

    def contradictions(self) -> Iterator[str]:
        return check_sbatch_options(self.sbatch_options or ())


class ClusterConfig(Config):
    """A job's Slurm request and the resources of each node. A site profile sets most of this."""

    nodes: PositiveInt = 1
    """Number of nodes, including `rollout_nodes`."""
    gpus_per_node: NaturalInt = 0
    """GPUs per node. 0 runs on CPUs."""
    gpu_type: str | None = None
    """GPU type, for sites that have several. `h100` requests `--gpus-per-node=h100:8`."""
    gpu_memory_gb: Annotated[float, Field(gt=0, le=1000)] | None = None
    """Memory of one GPU in GB, such as 40, for planning. By default, it is read from this machine's
    GPUs, or follows from `gpu_type` under Slurm.
    """
    gpu_option: Literal["gpus-per-node", "gres"] = "gpus-per-node"
    """The sbatch option that requests GPUs: `--gpus-per-node=h100:8`, or `--gres=gpu:h100:8`."""
    rollout_nodes: NaturalInt = 0
    """Nodes reserved for rollout engines with `rollout.placement: dedicated`. With 0, trainers and
    engines share a single node.
    """
    rollout_gpus_per_node: PositiveInt | None = None
    """GPUs per rollout node in a heterogeneous job. Defaults to `gpus_per_node`."""
    partition: str | None = None
    """Slurm partition."""
    account: str | None = None
    """Slurm account."""
    qos: str | None = None
    """Slurm QOS."""
    constraint: str | None = None
    """Required node features, as for `sbatch --constraint`."""
    cpu_jobs: CpuJobsConfig | None = None
    """A separate partition, account and QOS for jobs without GPUs. By default, they use the same
    ones as other jobs.
    """
    sbatch_options: list[str] = Field(default_factory=list)
    """More sbatch options for every job, like `--mail-type=FAIL` or `--gres=lscratch:100`."""
    time_minutes: PositiveInt = 720
    """Time limit of one job, in minutes. A run that needs longer is requeued and resumes."""
    cpus_per_node: PositiveInt | None = None
    """CPU cores to request on each node. On a shared node, the default is four per GPU."""
    memory_gib: PositiveInt | None = None
    """Memory to request on each node, in GiB. By default, a job takes all the memory of an
    `exclusive` node. On a shared node it uses `memory_per_gpu_gib`, then `memory_per_cpu_gib`, then
    the site's default.
    """
    memory_per_gpu_gib: PositiveInt | None = None
    """Memory per GPU for jobs on shared nodes, so that the request grows with the GPUs that a shard
    uses.
    """
    memory_per_cpu_gib: PositiveInt | None = None
    """Memory per CPU for the remaining jobs on shared nodes, such as scoring jobs."""
    request_memory: bool = True
    """Set to false at sites that reject memory requests. No job then passes `--mem` or
    `--mem-per-cpu`.
    """
    exclusive: bool = True
    """Request whole nodes."""
    signal_seconds: PositiveInt | None = None
    """How many seconds before the time limit Slurm signals the run to stop. Defaults to 900, or to
    a quarter of a time limit below one hour. A step and its checkpoint must fit into 80% of this
    time, or the job resumes from the previous checkpoint.
    """
    max_attempts: PositiveInt = 20
    """Maximum number of times that a job is requeued before the run fails."""
    requeue: bool = True
    """Set to false at sites that forbid requeuing. A job then submits a successor instead."""
    modules: list[str] = Field(default_factory=list)
    """Environment modules to load before the job starts."""
    environment: dict[Annotated[str, Field(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$")], str] = Field(
        default_factory=dict
    )
    """Environment variables for the job, such as NCCL_SOCKET_IFNAME. The job expands variables in
    the values, as in `/opt/lib:$LD_LIBRARY_PATH`. A secret must be such a variable, too.
    """
    scratch: str | None = None
    """A fast node-local directory. TMPDIR is set to `scratch/megadistill-JOB`. The job expands
    variables in it, such as `$SLURM_TMPDIR`.
    """
    container: ContainerConfig | None = None
    """Run the job in a container. By default, it runs in the submitting Python environment."""
    setup: list[str] = Field(default_factory=list)
    """Shell commands to run, verbatim, on the first node before the job starts."""

    @property
    def expanded_gpu_type(self) -> str | None:
        """`gpu_type`, with the values that its variables have here."""
        return expand_name(self.gpu_type)

    @property
    def warning_s(self) -> int:
        """`signal_seconds`, or its default."""
        return self.signal_seconds or min(900, 15 * self.time_minutes)

    @property
    def saving_s(self) -> float:
        """Seconds that a job has to save its state after the signal. The rest is for requeuing."""
        return 0.8 * self.warning_s

    @property
    def small_job_memory_gib(self) -> int | None:
        """`memory_gib` for a job on a shared node that only writes a report.

        None where `memory_per_cpu_gib` covers it, or the other jobs use the site's default too.
        """
        sized_otherwise = self.memory_per_gpu_gib or self.exclusive
        return 4 if self.memory_gib or (sized_otherwise and not self.memory_per_cpu_gib) else None

    def expected_environment(self) -> dict[str, str]:
        """Predict a job's environment from this one. Variables unknown here stay as written."""
        environment = dict(os.environ)
        for name in in_dependency_order(self.environment):
            environment[name] = expand(split_assignment(name, self.environment[name]), environment)
        return environment

    def report_job(self) -> Self:
        """Return the settings for a small job without GPUs that only writes a report."""
        return self.model_copy(
            update={
                "nodes": 1,
                "gpus_per_node": 0,
                "exclusive": False,
                "cpus_per_node": min(2, self.cpus_per_node or 2),
                "memory_gib": self.small_job_memory_gib,
            }
        )

    def contradictions(self) -> Iterator[str]:
        yield from check_sbatch_options(self.sbatch_options)
        if ":" in expand(split(self.gpu_type or ""), os.environ):
            yield f"gpu_type: found {self.gpu_type!r}, expected only the type, such as h100"
        if self.warning_s >= 60 * self.time_minutes:
            yield (
                f"signal_seconds: found {self.signal_seconds}, expected less than time_minutes = "
                f"{self.time_minutes}: the job would be asked to stop as soon as it starts"
            )
