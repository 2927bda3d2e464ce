"""A pipeline's time budget: how much work fits in it, and how much time is left."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.launch.workflow.records import Stage

EFFORTS = tuple(2 ** (quarter / 4) for quarter in range(-12, 21))
"""The factors by which a time budget may scale the default amount of work: 1/8 to 32."""
SLOWDOWNS = (0.5, 3.0)
"""Bounds on the correction of the estimates, so that one odd phase does not decide it."""


class Estimated(Protocol):
    """A plan with the estimated duration of each of its phases."""

    @property
    def seconds(self) -> Mapping[str, float]: ...


Plan = TypeVar("Plan", bound=Estimated)


def largest_plan(plan_for: Callable[[float], Plan], seconds: float | None) -> Plan:
    """Return the plan of the highest effort that fits in `seconds`, or else the smallest plan.

    Without a budget, the effort is 1.
    """
    if seconds is None:
        return plan_for(1.0)
    best = plan_for(EFFORTS[0])
    for effort in EFFORTS[1:]:
        plan = plan_for(effort)
        if sum(plan.seconds.values()) > seconds:
            break
        best = plan
    return best


@dataclass(slots=True)
class Timeline:
    """The phases of a plan, with estimates that are corrected by the finished phases' durations."""

    driver: Driver
    seconds: Mapping[str, float]
    """The modeled duration of each phase, in order."""
    minutes: float | None
    _began_s: float = field(init=False)
    _modeled_s: float = field(default=0.0, init=False)

    def __post_init__(self) -> None:
        self._began_s = self.driver.spent_s()

    @property
    def slowdown(self) -> float:
        """The ratio of the finished phases' real duration to their modeled one."""
        if not self._modeled_s:
            return 1.0
        ratio = (self.driver.spent_s() - self._began_s) / self._modeled_s
        return min(max(ratio, SLOWDOWNS[0]), SLOWDOWNS[1])

    def phase(
        self,
        key: str,
        title: str,
        stages: Sequence[Stage],
        *,
        side_by_side: int = 1,
        scale: float = 1.0,
        modeled_s: float | None = None,
    ) -> Phase:
        """Create the next phase, which has `scale` times the work that the plan has for `key`.

        If the plan could not know the work, pass its modeled duration instead.
        """
        slowdown = self.slowdown
        if modeled_s is None:
            modeled_s = scale * self.seconds[key]
        self._modeled_s += modeled_s
        seconds = slowdown * modeled_s
        later = self._after(key)
        later_s = slowdown * sum(later.values())
        left_s = self.left_s()
        if left_s is not None and any(map(_is_training, later)):  # It takes the time that is left.
            other_s = sum(s for name, s in later.items() if not _is_training(name))
            later_s = max(left_s - seconds, slowdown * other_s)
        return Phase(title, stages, seconds, later_s, side_by_side)

    def training_s(self, key: str) -> float | None:
        """Return the time for the training phase `key`, or None without a budget.

        The training phases from `key` on divide the time that the other phases leave.
        """
        if (left_s := self.left_s()) is None:
            return None
        later = self._after(key)
        training_s = self.seconds[key] + sum(s for name, s in later.items() if _is_training(name))
        other_s = sum(s for name, s in later.items() if not _is_training(name))
        return (left_s - self.slowdown * other_s) * self.seconds[key] / training_s

    def spare_s(self, reserved_s: float) -> float | None:
        """Return the modeled time that is free beside `reserved_s`, or None without a budget."""
        left_s = self.left_s()
        return None if left_s is None else left_s / self.slowdown - reserved_s

    def left_s(self) -> float | None:
        """Return what remains of the budget, or None without one."""
        return None if self.minutes is None else 60 * self.minutes - self.driver.spent_s()

    def _after(self, key: str) -> dict[str, float]:
        later = list(self.seconds)[list(self.seconds).index(key) + 1 :]
        return {name: self.seconds[name] for name in later}


def _is_training(key: str) -> bool:
    return key.startswith("train")
