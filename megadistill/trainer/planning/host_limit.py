"""The host memory that a job may use on each node."""

from dataclasses import dataclass

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.sbatch_options import has_memory_option, memory_parameters, requested_cpus


@dataclass(frozen=True, slots=True)
class HostLimit:
    """A node's memory, and the setting that requests it from Slurm."""

    gib: float
    key: str | None = None
    """A key of `cluster`, or None for all the memory of this machine."""

    @property
    def num_bytes(self) -> float:
        return self.gib * 2**30

    def __str__(self) -> str:
        if self.key is None:
            return f"this machine has {self.gib:.0f} GiB"
        return f"the job requests {self.gib:.0f} GiB with cluster.{self.key}"


def requested_memory(cluster: ClusterConfig) -> HostLimit | None:
    """Return what a job requests on each node, or None if the site or an sbatch option decides."""
    if has_memory_option(cluster):
        return None
    parameters = memory_parameters(cluster)
    if (size := parameters["mem"]) and size != "0":
        key = "memory_gib" if cluster.memory_gib else "memory_per_gpu_gib"
        return HostLimit(int(size.removesuffix("G")), key)
    if (size := parameters.get("mem_per_cpu")) and (cpus := requested_cpus(cluster)):
        return HostLimit(int(size.removesuffix("G")) * cpus, "memory_per_cpu_gib")
    return None
