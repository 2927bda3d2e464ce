"""The components of a run on one trainer rank, which every phase of the loop receives."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from megadistill.algorithms import OnPolicy, Supervised
from megadistill.common.metrics import MetricWriter
from megadistill.config import RunConfig
from megadistill.evaluate.heldout import Heldout
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.sampler import Sampler
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.collect import Collector
from megadistill.trainer.planning.utilisation import Utilisation
from megadistill.trainer.rewards.rewarder import Rewarder
from megadistill.trainer.rollout_log import RolloutLog
from megadistill.trainer.sample_tables import SampleTables
from megadistill.trainer.teachers import Teachers
from megadistill.trainer.timing import Clock
from megadistill.types import Replica


@dataclass(frozen=True, kw_only=True)
class TrainerParts:
    """The components of a run on this rank. `trainer.is_writer` tells whether it is rank 0."""

    run: RunDir
    config: RunConfig
    trainer: MegatronTrainer
    """The student, the teachers and the link to the other ranks."""
    algorithm: OnPolicy | Supervised
    collector: Collector
    sampler: Sampler | None
    """Rank 0's connection to the rollout engines, if the run has any."""
    fetcher: Fetcher | None
    """Every rank's client for the rollouts that those engines hold. Only leaders use it."""
    heldout: Heldout = field(default_factory=Heldout)
    metrics: MetricWriter | None = None
    """Rank 0's writer of `metrics.jsonl`."""
    utilisation: Utilisation | None = None
    """The FLOPs counter behind the MFU metrics."""
    rollout_log: RolloutLog | None = None
    """The writer of this replica's rollouts, which only its leader has."""
    sample_tables: SampleTables | None = None
    teachers: Teachers = field(default_factory=Teachers)
    rewarder: Rewarder | None = None
    start_metrics: Mapping[str, float] = field(default_factory=dict)
    """The measurements of the startup, which a new run logs as part of step 0."""
    engine_working_bytes: float = 0.0
    """The GPU memory that a colocated engine needs beyond its weights and KV cache."""
    clock: Clock = field(default_factory=Clock)

    @property
    def replica(self) -> Replica:
        """The replica whose share of each batch the collector returns."""
        return self.collector.replica

    def close(self) -> None:
        """Disconnect from the rollout engines and the other ranks, and flush the metrics."""
        if self.sampler is not None:
            self.sampler.close()
        self.teachers.close()
        if self.rewarder is not None:
            self.rewarder.close()
        self.trainer.close()
        if self.metrics is not None:
            self.metrics.close()


def shares_gpus(config: RunConfig) -> bool:
    """Return whether the rollout engines are colocated with the trainers on the same GPUs."""
    rollout = config.rollout
    return config.on_gpu and rollout is not None and rollout.placement == "colocated"


def make_room(parts: TrainerParts) -> None:
    """Free GPU memory for colocated engines that are about to wake up.

    Must be called on all ranks.
    """
    if shares_gpus(parts.config):
        parts.trainer.make_room(parts.engine_working_bytes)


def reclaim_room(parts: TrainerParts) -> None:
    """Put colocated engines back to sleep if they woke for a weight sync, but cannot sample yet.

    Must be called on all ranks.
    """
    if shares_gpus(parts.config) and parts.trainer.residency == "none":
        if parts.sampler is not None:
            parts.sampler.rest()
        parts.trainer.barrier()
