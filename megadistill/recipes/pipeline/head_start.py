"""The hook through which a caller gives a pipeline models that were made outside its path."""

from collections.abc import Generator

from megadistill.launch.workflow.shards import Upstream
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.presets import Preset
from megadistill.recipes.scheduler.phases import Phase


class HeadStart:
    """Models that replace some of a pipeline's steps. This base class has none."""

    def remaining(self, preset: Preset) -> Preset:
        """Return the steps that are left. It is called once the machine is known."""
        return preset

    def add_models(self, work: Work) -> Generator[Phase]:
        """Yield any phases that finish the models, and add them to the candidates."""
        yield from ()

    def fit_rows(self) -> Upstream | None:
        """Return a finished fit whose output has the rows for an adapter, if there is one."""
        return None


NO_HEAD_START = HeadStart()
