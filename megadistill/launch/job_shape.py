"""The overrides that let a config with `auto_layout` follow the nodes that its Slurm job got."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from megadistill.config import read_tree


def with_job_shape(
    source: str | Path, overrides: Sequence[str], nodes: int, second_component: int
) -> list[str]:
    """Append the job's node counts to `overrides` if the config derives its layout from them.

    `second_component` is how many of the `nodes` host the engines in a heterogeneous job.
    """
    if Path(source).is_dir() or not read_tree(source, overrides).get("auto_layout"):
        return list(overrides)
    engine_nodes = [f"cluster.rollout_nodes={second_component}"] if second_component else []
    return [*overrides, f"cluster.nodes={nodes}", *engine_nodes]


def batch_shape(environment: Mapping[str, str]) -> tuple[int, int]:
    """Return the nodes of a batch script's job, and how many are in its second component."""
    if "SLURM_JOB_NUM_NODES" not in environment:
        raise ValueError(
            "SLURM_JOB_NUM_NODES: not set. Outside a job, use `megadistill config show`."
        )
    if environment.get("SLURM_HET_SIZE", "1") == "1":
        return int(environment["SLURM_JOB_NUM_NODES"]), 0
    first, second = (int(environment[f"SLURM_JOB_NUM_NODES_HET_GROUP_{n}"]) for n in range(2))
    return first + second, second
