"""Tracks the machine's real speed and the remaining time budget."""

from collections.abc import Generator, Sequence
from dataclasses import dataclass, field

from megadistill.launch.workflow.records import Stage
from megadistill.recipes.pipeline.sizing.budget import DELIVERY_S
from megadistill.recipes.pipeline.sizing.plan import Plan, train_key
from megadistill.recipes.scheduler.phases import Driver, Phase

SLOWDOWNS = (0.8, 10.0)
"""Bounds on the correction of the estimates. A few quick phases must not lengthen a run by much."""


@dataclass(slots=True)
class Timeline:
    """The phases of a plan, with estimates that are corrected by the finished phases' durations."""

    driver: Driver
    plan: Plan
    minutes: float | None
    _modeled_s: float = field(default=0.0, init=False)
    _actual_s: float = field(default=0.0, init=False)

    @property
    def slowdown(self) -> float:
        """The ratio of the finished phases' real duration to their modeled one."""
        ratio = self._actual_s / self._modeled_s if self._modeled_s else 1.0
        return min(max(ratio, SLOWDOWNS[0]), SLOWDOWNS[1])

    def phase(
        self,
        key: str,
        title: str,
        stages: Sequence[Stage],
        *,
        side_by_side: int = 1,
        may_fail: bool = False,
    ) -> Generator[Phase]:
        """Run a phase of the plan, and update `slowdown` from its duration."""
        began_s = self.driver.spent_s()
        seconds, *later = self._expected(key)
        yield Phase(title, stages, seconds, sum(later), side_by_side, may_fail)
        if self.plan.seconds[key] and key not in self._timed:
            self._modeled_s += self.plan.seconds[key]
            self._actual_s += self.driver.spent_s() - began_s

    def time_for(self, run: str) -> float:
        """Return the seconds available to a run that starts now, after reserving later phases."""
        return self._expected(train_key(run))[0]

    def untimed_s(self, key: str) -> float:
        """Estimate the total duration of the phases from `key` on that have no deadline."""
        seconds = (s for name, s in self._remaining(key).items() if name not in self._timed)
        return self.slowdown * (sum(seconds) - self.plan.extra_s)

    def _expected(self, key: str) -> list[float]:
        """Estimate each phase from `key` on. Runs with a deadline share the spare time."""
        remaining = self._remaining(key)
        timed_s = sum(seconds for name, seconds in remaining.items() if name in self._timed)
        left_s = 60 * (self.minutes or 0) - self.driver.spent_s() - DELIVERY_S - self.untimed_s(key)
        return [
            seconds * (max(0.0, left_s) / timed_s if name in self._timed else self.slowdown)
            for name, seconds in remaining.items()
        ]

    def _remaining(self, key: str) -> dict[str, float]:
        phases = list(self.plan.seconds.items())
        return dict(phases[list(self.plan.seconds).index(key) :])

    @property
    def _timed(self) -> set[str]:
        return {train_key(name) for name, run in self.plan.runs.items() if run.is_timed}
