"""A pipeline's time budget: the steps of a plan, and how much work fits in it."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Self, TypeVar

from megadistill.config.pipelines import PipelineConfig

EFFORTS = tuple(2 ** (quarter / 4) for quarter in range(-12, 21))
"""The factors by which a time budget may scale the default amount of work: 1/8 to 32."""
PROMISE = 1.2
"""The multiple of the budget within which the work ends."""
GRACE = 1.1
"""The multiple of the budget up to which planned work is not left out."""
TOLERATED_SLOWDOWN = 2.0
"""The slowdown at which a plan must still be able to shrink enough."""
DELIVERY_S = 20.0
"""The time outside all phases: to start Python, and to write the model and the report."""


@dataclass(frozen=True, slots=True)
class Step:
    """A phase as a plan knows it."""

    key: str
    """Its name in stored plans."""
    title: str
    can_shrink: bool = False
    """Whether its length follows from the time that the other steps leave."""
    seconds: float = 0.0
    """Its modeled duration, or 0 if it is not expected to run."""
    optional_s: float = 0.0
    """The part of `seconds` that is given up if time is short."""

    def taking(self, seconds: float, *, least_s: float = math.inf) -> "Step":
        """Return the step with its duration, and the least to which it can be cut."""
        return replace(self, seconds=seconds, optional_s=max(0.0, seconds - least_s))


def unplanned_s(config: PipelineConfig) -> float | None:
    """Return the duration to expect before there is a plan, which is unknown without a budget."""
    return None if config.minutes is None else 60 * config.minutes


@dataclass(frozen=True, kw_only=True)
class TimedPlan:
    """The part of every plan that stores its steps."""

    seconds: dict[str, float] = field(default_factory=dict)
    """The modeled duration of each step, in order, or 0 if it is not expected to run."""
    optional_seconds: dict[str, float] = field(default_factory=dict)
    extra_s: float = 0.0
    """The part of the test that is outside the budget, because the user asked for it."""

    @property
    def budgeted_s(self) -> float:
        return sum(self.seconds.values()) - self.extra_s

    @property
    def least_s(self) -> float:
        """The modeled duration if every step is cut as far as possible."""
        return self.budgeted_s - sum(self.optional_seconds.values())

    @property
    def untested_s(self) -> float:
        """The same without the last step, which is the test."""
        keys = list(self.seconds)[:-1]
        return sum(self.seconds[key] - self.optional_seconds.get(key, 0.0) for key in keys)

    def timed(self, steps: Sequence[Step]) -> Self:
        return replace(
            self,
            seconds={step.key: step.seconds for step in steps},
            optional_seconds={step.key: step.optional_s for step in steps if step.optional_s},
        )

    def timed_steps(self, known: Iterable[Step]) -> list[Step]:
        """Return the plan's steps in order, given all steps that it may have."""
        by_key = {step.key: step for step in known}
        return [
            replace(by_key[key], seconds=seconds, optional_s=self.optional_seconds.get(key, 0.0))
            for key, seconds in self.seconds.items()
        ]


@dataclass(frozen=True, slots=True)
class Budget:
    """The time for which a plan is made."""

    total_s: float
    spent_s: float

    @classmethod
    def of(cls, config: PipelineConfig, spent_s: float) -> Self | None:
        return None if config.minutes is None else cls(60 * config.minutes, spent_s)

    def free_s(self, plan: TimedPlan) -> float:
        """Return the time that the plan leaves unused."""
        return self.total_s - self.spent_s - DELIVERY_S - plan.budgeted_s

    def allows(self, plan: TimedPlan) -> bool:
        """Return whether the plan fits, and could be cut to keep the promise on a slow machine."""
        return self.free_s(plan) >= 0 and self.tolerance(plan.least_s) >= TOLERATED_SLOWDOWN

    def tolerance(self, modeled_s: float) -> float:
        """Return the largest slowdown at which this much work keeps the promise."""
        return (PROMISE * self.total_s - self.spent_s) / (modeled_s + DELIVERY_S)


Plan = TypeVar("Plan", bound=TimedPlan)


def largest_plan(plan_for: Callable[[float], Plan], budget: Budget | None) -> Plan:
    """Return the plan of the highest effort that the budget allows, or else the smallest plan.

    Without a budget, the effort is 1.
    """
    if budget is None:
        return plan_for(1.0)
    best = plan_for(EFFORTS[0])
    for effort in EFFORTS[1:]:
        plan = plan_for(effort)
        if not budget.allows(plan):
            break
        best = plan
    return best
