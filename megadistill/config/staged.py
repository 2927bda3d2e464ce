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
    """How the work is divided."""

    count: PositiveInt = 1
    """Shards of rewriting and of filtering; of one benchmark for one system."""
    block: PositiveInt = 64
    """Rows that are saved together; a killed shard repeats at most those it had in work."""


class StagedConfig(Config):
    """Work in stages of shards, a refinement or an evaluation: where it lies and runs."""

    name: Name
    """Names the directory, `runs_dir/name`, and the Slurm jobs."""
    runs_dir: Folder = "runs"
    seed: int = 0
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """`auto`: GPUs where `cluster.gpus_per_node` > 0, or, without `cluster`, where torch sees some."""
    cluster: ClusterConfig | None = None
    """Absent: the shards run on this machine; otherwise each is a task of a Slurm array."""
    shards: ShardsConfig = Field(default_factory=ShardsConfig)
    date: datetime.date | None = None
    """What chat templates take for today, `2026-11-29`; absent: the day on which the work began."""
    most_holes: Annotated[float, Field(ge=0, le=1)] = 0.05
    """Largest share of answers that models may leave without a score (refused, failed, or with a verdict
    that cannot be read). Above it a benchmark has no score, and the table says why; a refinement ends
    with the reasons."""

    @property
    def root(self) -> Path:
        return (Path(self.runs_dir) / self.name).absolute()

    def begun(self) -> Self:
        """The same with the day on which the work began, where it names none."""
        date = self.date or first_day(self.root / "config.yaml", "date")
        return self.model_copy(update={"date": date})
