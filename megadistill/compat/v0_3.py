"""The steps of `recover` as version 0.3 had them, when its only methods were those that train."""

from collections.abc import Generator, Mapping

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines.recover.pipeline import read_inputs
from megadistill.pipelines.recover.recovery import Model
from megadistill.pipelines.recover.training import TrainingRecovery
from megadistill.pipelines.selection import Criteria
from megadistill.pipelines.workspace import Workspace


class Recovery(TrainingRecovery):
    """A `TrainingRecovery` whose `measure_inputs` also works without arguments."""

    def measure_inputs(
        self,
        title: str | None = None,
        others: Mapping[str, Model] | None = None,
        *,
        uses_intervals: bool = False,
    ) -> Generator[Phase, None, Criteria]:
        if title is None:
            return self.measure_averages()
        return super().measure_inputs(title, others or {}, uses_intervals=uses_intervals)


def plan_recovery(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Recovery]:
    """Read the inputs, and plan a recovery by training alone."""
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    comparison = yield from read_inputs(config, workspace)
    return Recovery.planned(config, comparison, driver)
