"""Moves the half-finished pipelines of versions 0.3 to 0.5 (formats 3 to 5) to today's path."""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Self

from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.shards import Upstream
from megadistill.pipelines.presets import Preset
from megadistill.pipelines.work import Work
from megadistill.pipelines.workspace import Workspace


@dataclass(frozen=True)
class EarlierWork:
    """The models and runs that an earlier version has left."""

    @classmethod
    def of(cls, workspace: Workspace) -> Self:
        return cls()

    def remaining(self, preset: Preset) -> Preset:
        return preset

    def take_over(self, work: Work) -> Generator[Phase, None, None]:
        yield from ()

    def fit_rows(self, workspace: Workspace) -> Upstream | None:
        return None
