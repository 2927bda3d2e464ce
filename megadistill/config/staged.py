"""Settings that refinements and evaluations share, because both run as stages of shards."""

import datetime
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field

from megadistill.config.cluster import ClusterConfig
from megadistill.config.fields import (
    Config,
    Folder,
    Name,
    PositiveInt,
)
from megadistill.config.loading import first_day
from megadistill.config.work import LimitsConfig


class ShardsConfig(LimitsConfig):
    """How the work is divided into shards."""

    count: PositiveInt = 1
    """Number of shards for rewriting and for filtering or, in an evaluation, for each pair of
    system and benchmark.
    """
    block: PositiveInt = 64
    """Number of rows per result file. Answers are saved as they arrive, whatever this is."""


class StagedConfig(Config):
    """Settings that refinements and evaluations have in common."""

    name: Name
    """Name of the output directory, `runs_dir/name`, and of the Slurm jobs."""
    runs_dir: Folder = "runs"
    """Parent of the output directory."""
    seed: int = 0
    """Random seed."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """`auto` uses GPUs if `cluster.gpus_per_node` > 0 or, without `cluster`, if there are any."""
    cluster: ClusterConfig | None = None
    """If set, each shard is a task of a Slurm job array. Otherwise they run on this machine."""
    shards: ShardsConfig = Field(default_factory=ShardsConfig)
    date: datetime.date | None = None
    """The current date that chat templates see, as YYYY-MM-DD. Defaults to the day the work
    started.
    """
    max_missing_fraction: Annotated[float, Field(ge=0, le=1)] = 0.05
    """Maximum fraction of answers without a score, because a request was rejected or failed or a
    judge's verdict could not be parsed. Above it, a benchmark reports the reason instead of a
    score, and a refinement fails.
    """

    @property
    def root(self) -> Path:
        return (Path(self.runs_dir) / self.name).absolute()

    def begun(self) -> Self:
        """Return a copy whose `date` defaults to the day the work started."""
        date = self.date or first_day(self.root / "config.yaml", "date")
        return self.model_copy(update={"date": date})
