"""The trainer's `Parts` of releases 0.1 to 0.3, whose fields a program assigned one by one."""

from typing import Any

from megadistill.config import RunConfig
from megadistill.megatron.engine import Engine
from megadistill.metrics import read_metrics
from megadistill.report.alarms import Alarm, find_alarms
from megadistill.rundir import RunDir
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.rollout_log import open_rollout_log


class Parts(TrainerParts):
    """`TrainerParts` that get their `algorithm` and `collector` after they are created."""

    def __init__(self, run: RunDir, config: RunConfig, engine: Engine, **fields: Any) -> None:
        fields = {"algorithm": None, "collector": None, **fields}
        super().__init__(run=run, config=config, engine=engine, **fields)

    def __setattr__(self, name: str, value: object) -> None:
        object.__setattr__(self, name, value)
        if name == "collector":
            object.__setattr__(self, "rollout_log", open_rollout_log(self.run, self.replica))

    @property
    def published(self) -> int:
        """The weight version that the rollout engines hold, which only rank 0 knows."""
        return self.sampler.version if self.sampler else 0


def alarms(parts: TrainerParts) -> list[Alarm]:
    """Derive the run's warnings from the metrics that it has logged so far."""
    return find_alarms(parts.config, read_metrics(parts.run.metrics_file))
