"""The contents of `result.json`: a run's validated steps, its kept models, and why it ended."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from megadistill.config import RunConfig

Reason = Literal["steps", "deadline", "plateau"]
REASONS: Mapping[Reason, str] = {
    "steps": "it took all its steps",
    "deadline": "its time was up",
    "plateau": "validation stopped improving",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Ending:
    """The point at which a run ended, and the reason."""

    reason: Reason
    step: int
    """The number of steps taken."""
    max_steps: int
    minutes: float | None
    """The config's `steps` and `minutes` at that time."""

    @classmethod
    def of(cls, config: RunConfig, step: int, reason: Reason) -> Ending:
        return cls(reason=reason, step=step, max_steps=config.steps, minutes=config.minutes)

    def holds_for(self, config: RunConfig) -> bool:
        """Return whether the run is still over with the limits of `config`."""
        has_more_time = (config.minutes or 0) > (self.minutes or 0)
        has_more_steps = config.steps > self.max_steps and self.reason != "deadline"
        return config.steps <= self.step or not (has_more_time or has_more_steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class Validation:
    """The held-out metrics after one step."""

    step: int
    metrics: Mapping[str, float]
    """The means by `NAME/QUANTITY`, and their standard errors by `NAME/QUANTITY_stderr`."""
    loss: float | None = None
    """The weighted sum of `evaluate.best.metrics`, if there is one and it is finite."""
    path: str | None = None
    """The kept model, relative to the run directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The result so far of a run with `minutes` or `evaluate.best`."""

    validations: tuple[Validation, ...] = ()
    """In step order, starting with the untrained student."""
    ending: Ending | None = None
    export_step: int | None = None
    """The step whose weights the final export holds, once the run has ended."""
    seconds: float = 0.0
    """The time that counts against `minutes`."""

    @property
    def kept(self) -> list[Validation]:
        """The steps whose models are kept, starting with the best."""
        return sorted((one for one in self.validations if one.path), key=lambda one: one.loss or 0)
