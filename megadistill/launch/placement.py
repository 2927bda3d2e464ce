"""Selection of a job's partition, account and QOS from `cluster` and the environment."""

import os
from dataclasses import dataclass

from megadistill.config.cluster import ClusterConfig, CpuJobsConfig
from megadistill.config.variables import expand_name
from megadistill.launch.shell_words import warn_of_shell_syntax

SBATCH_CHOICES = (
    "SBATCH_ACCOUNT",
    "SBATCH_PARTITION",
    "SBATCH_QOS",
    "SBATCH_RESERVATION",
    "SBATCH_CONSTRAINT",
    "SBATCH_GRES",
)
"""Variables that override `cluster`.

sbatch would apply them to GPU and CPU jobs alike, so we write the applicable values into each job
script and hide the variables from sbatch.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """The sbatch options that select a job's nodes and account; None uses Slurm's default."""

    partition: str | None = None
    account: str | None = None
    qos: str | None = None
    constraint: str | None = None
    reservation: str | None = None
    gres: str | None = None
    """From SBATCH_GRES, e.g. `gpu:h100:8,lscratch:100`."""
    sbatch_options: tuple[str, ...] = ()


def placement_of(cluster: ClusterConfig) -> Placement:
    """Resolve the placement of a job that requests `cluster.gpus_per_node` GPUs.

    SBATCH_* variables override `cluster`. For a job without GPUs, `cluster.cpu_jobs` overrides
    both, and MEGADISTILL_CPU_PARTITION, MEGADISTILL_CPU_ACCOUNT and MEGADISTILL_CPU_QOS override
    that. Variables in the settings are expanded here, because sbatch expands none.
    """
    partition = os.environ.get("SBATCH_PARTITION") or _expanded(cluster.partition, "partition")
    account = os.environ.get("SBATCH_ACCOUNT") or _expanded(cluster.account, "account")
    cpu_jobs = None if cluster.gpus_per_node else _cpu_jobs(cluster)
    if cpu_jobs is None:
        return Placement(
            partition=partition,
            account=account,
            qos=os.environ.get("SBATCH_QOS") or _expanded(cluster.qos, "qos"),
            constraint=os.environ.get("SBATCH_CONSTRAINT")
            or _expanded(cluster.constraint, "constraint"),
            reservation=os.environ.get("SBATCH_RESERVATION") or None,
            gres=os.environ.get("SBATCH_GRES") or None,
            sbatch_options=tuple(cluster.sbatch_options),
        )
    options = cluster.sbatch_options if cpu_jobs.sbatch_options is None else cpu_jobs.sbatch_options
    return Placement(
        partition=_expanded(cpu_jobs.partition, "cpu_jobs.partition") or partition,
        account=_expanded(cpu_jobs.account, "cpu_jobs.account") or account,
        qos=_expanded(cpu_jobs.qos, "cpu_jobs.qos"),
        constraint=_expanded(cpu_jobs.constraint, "cpu_jobs.constraint"),
        sbatch_options=tuple(options),
    )


def _expanded(name: str | None, key: str) -> str | None:
    warn_of_shell_syntax(name or "", f"cluster.{key}")
    return expand_name(name)


def _cpu_jobs(cluster: ClusterConfig) -> CpuJobsConfig | None:
    from_environment = {
        key: value
        for key in ("partition", "account", "qos")
        if (value := os.environ.get(f"MEGADISTILL_CPU_{key.upper()}"))
    }
    if not from_environment:
        return cluster.cpu_jobs
    return (cluster.cpu_jobs or CpuJobsConfig()).model_copy(update=from_environment)
