"""Lets a layout that `auto_layout` derives follow the nodes of a job, also when a run resumes."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from megadistill.config import ConfigError, RunConfig, load, parse, read_tree
from megadistill.config.auto_layout import without_layout
from megadistill.config.loading import apply_overrides
from megadistill.launch.rundir import RunDir


def has_derived_layout(config: RunConfig) -> bool:
    """Return whether a config has the colocated layout that `auto_layout` would give it."""
    if config.rollout is None or config.rollout.placement != "colocated":
        return False
    try:
        return parse(RunConfig, without_layout(config.model_dump(mode="json"))) == config
    except ConfigError:
        return False


def load_stored(run: RunDir, overrides: Sequence[str]) -> RunConfig:
    """Load a run's stored config. A derived layout follows the overrides, as its file's would."""
    if overrides and has_derived_layout(stored := load(RunConfig, run.config_file)):
        tree = apply_overrides(without_layout(stored.model_dump(mode="json")), overrides)
        return parse(RunConfig, tree, str(run.config_file))
    return load(RunConfig, run.config_file, overrides)


def follows_job(source: str | Path, overrides: Sequence[str]) -> bool:
    """Return whether the layout of a config file or a run directory depends on the job's nodes."""
    if not Path(source).is_dir():
        return bool(read_tree(source, overrides).get("auto_layout"))
    file = RunDir(Path(source).absolute()).config_file
    return file.exists() and has_derived_layout(load(RunConfig, file))


def with_job_shape(
    source: str | Path, overrides: Sequence[str], nodes: int, second_component: int
) -> list[str]:
    """Append the job's node counts to `overrides` if the config derives its layout from them.

    `second_component` is how many of the `nodes` host the engines in a heterogeneous job.
    """
    if not follows_job(source, overrides):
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
