"""The configuration of `megadistill campaign`: named stages and their dependencies."""

from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from typing import Any

from pydantic import Field

from megadistill.config.cluster import ClusterConfig
from megadistill.config.fields import Config, Folder, Name
from megadistill.config.loading import parse, read_tree
from megadistill.config.merging import merge, without_markers
from megadistill.config.work import WorkConfig


class StageConfig(WorkConfig):
    """One stage of a campaign."""

    needs: list[str] = Field(default_factory=list)
    """Stages that must finish successfully before this one starts."""
    lanes: list[Name] = Field(default_factory=list)
    """Stages that share a lane never run at the same time. Each waits for the earlier ones to end,
    whether or not they succeed.
    """
    inputs: list[str] = Field(default_factory=list)
    """Existing files, directories or glob patterns that the stage reads. If they change, the stage
    runs again.
    """


def in_order(stages: Mapping[str, StageConfig]) -> list[str]:
    """Sort the stage names topologically. Raises `CycleError` for circular dependencies."""
    known = {name: [n for n in stage.needs if n in stages] for name, stage in stages.items()}
    return list(TopologicalSorter(known).static_order())


def dependency_problems(stages: Mapping[str, StageConfig], key: str) -> Iterator[str]:
    """Report unknown and circular dependencies among the stages in section `key`."""
    for name, stage in stages.items():
        for need in stage.needs:
            if need not in stages:
                yield f"{key}.{name}.needs: found {need!r}, expected one of {sorted(stages)}"
    try:
        in_order(stages)
    except CycleError as error:
        yield f"{key}: found a dependency cycle: {' -> '.join(error.args[1])}"


class CampaignConfig(Config):
    """A set of stages that run as dependent jobs, as read by `megadistill campaign`."""

    name: Name
    """Name of the campaign's directory, `runs_dir/name`, and the prefix of its job names."""
    runs_dir: Folder = "runs"
    """Parent of the campaign's directory."""
    stages: dict[Name, StageConfig]
    """The stages, by name. `needs` decides the order in which they run; their order here only
    affects the status table.
    """
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """Slurm settings for all stages, unless a stage's `resources` override them. A `train` stage
    uses them for the settings that its own configuration leaves at the default.
    """

    def contradictions(self) -> Iterator[str]:
        yield from dependency_problems(self.stages, "stages")


class SiteConfig(Config):
    """A site profile, or the `cluster` section of another configuration."""

    cluster: ClusterConfig = Field(default_factory=ClusterConfig)


def merge_clusters(base: dict[str, Any], top: dict[str, Any]) -> dict[str, Any]:
    """Merge two `cluster` sections as files are merged."""
    merged: dict[str, Any] = without_markers(merge(base, top, "cluster"))
    return merged


def load_cluster(config: str | None, profile: str | None) -> ClusterConfig:
    """Load the `cluster` section of a run or campaign, with a site profile merged on top."""
    files = [file for file in (config, profile) if file is not None]
    if not files:
        return ClusterConfig()
    tree = read_tree(files[0], files[1:])
    site = {key: value for key, value in tree.items() if key in SiteConfig.model_fields}
    return parse(SiteConfig, site, source=files[-1]).cluster
