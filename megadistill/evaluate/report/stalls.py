"""Decides whether a recovering branch's gap has failed to close.

results/defaults.md describes how the thresholds were calibrated.
"""

from megadistill.common.metrics import Row, branches_of
from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig
from megadistill.evaluate.report.gap_closure import NO_GAP, Gap, GapTracker
from megadistill.evaluate.report.stall_causes import (
    LARGE_RISE,
    Evidence,
    Stall,
    explain,
    teacher_is_student,
)

MIN_CLOSED = 0.1
"""The fraction of its gap that a branch must close."""
DUE_AT = 0.2
"""The fraction of the run by which it must do so. Before that, a proportional part is enough."""
MIN_STEPS = 4
"""The number of a branch's steps at the full learning rate before it is judged."""
CLOSE = 0.15
"""The gap below which a healthy run may get no closer, in nats per token."""
FROZEN = 0.03
"""The fraction of such a small gap by which some held-out KL must have moved."""
HEALTHY = 0.4
"""The closed fraction that an on-policy estimate must rule out by two standard errors. Until that
fraction of the run is over, it must rule out the finished fraction."""
CLEAR_MARGIN = 0.25
"""The part of the required fraction by which a stalled branch must exceed it to clear."""


def is_stalled(gap: Gap, *, progress: float, movement: float, was_stalled: bool = False) -> bool:
    """Decide whether a gap has failed to close.

    Args:
        gap: The measurement.
        progress: The finished fraction of the run, in which warmup steps count only in part.
        movement: The largest change of any held-out KL so far, in nats per token.
        was_stalled: The previous decision. Reversing it takes a margin, so it does not flicker.
    """
    is_sampled = gap.metric is None
    if is_sampled and progress < DUE_AT:
        return False
    required = MIN_CLOSED * min(progress / DUE_AT, 1)
    if gap.start < CLOSE:
        noise = 0 if was_stalled else 2 * gap.error * gap.start
        has_grown = gap.latest - gap.start - noise > LARGE_RISE
        is_frozen = not is_sampled and movement < min(FROZEN, required) * gap.start
        return has_grown or is_frozen
    if was_stalled:
        return gap.closed < required * (1 + CLEAR_MARGIN) + 2 * gap.error
    return gap.closed < required and gap.closed + 2 * gap.error < min(progress, HEALTHY)


class StallWatch:
    """The decision about one branch, updated one step at a time."""

    def __init__(self, config: RunConfig, name: str, gaps: GapTracker) -> None:
        self.stall: Stall | None = None
        self._config = config
        self._name = name
        self._gaps = gaps
        self._evidence = Evidence()
        self._run_steps = 0.0
        self._branch_steps = 0.0
        """The steps so far. One in the warmup counts with its fraction of the learning rate."""

    def add(self, row: Row) -> None:
        """Take in the next step's metrics, which the `GapTracker` must already have seen."""
        step = row["step"]
        weight = min(step / (self._config.optimizer.warmup_steps + 1), 1)
        self._run_steps += weight
        self._branch_steps += weight * (self._name in branches_of(row))
        self._evidence.add(row, self._name, self._gaps)
        if not _only_distills(self._config, self._name):
            return

        gap = self._gaps.branches[self._name].current
        if gap is None:
            if self._has_nothing_to_recover():
                self.stall = teacher_is_student(self._config, self._name)
        elif gap.step == step and self._branch_steps >= MIN_STEPS:
            progress = row.get("progress", step / self._config.steps) * self._run_steps / step
            self.stall = self._judge(gap, progress)

    def _judge(self, gap: Gap, progress: float) -> Stall | None:
        # The reverse KL is what most losses minimize, so progress in either direction counts.
        reverse = self._gaps.reverse.get(gap.metric or "")
        directions = [gap, reverse] if reverse and reverse.start > NO_GAP else [gap]
        movement = self._evidence.movement
        # A stall in the on-policy estimate does not carry over to a held-out evaluation.
        was_stalled = self.stall is not None and self.stall.metric == gap.metric
        if all(
            is_stalled(one, progress=progress, movement=movement, was_stalled=was_stalled)
            for one in directions
        ):
            return explain(self._config, self._name, gap, self._evidence, self._gaps)
        return None

    def _has_nothing_to_recover(self) -> bool:
        """Check whether every `recover` branch starts at its teacher, and has no other target.

        If only some do, they are anchors whose role was left at its default.
        """
        return all(
            name in self._gaps.branches
            and self._gaps.branches[name].has_no_gap
            and _only_distills(self._config, name)
            and not branch.fixed
            for name, branch in self._config.algorithm.all_branches().items()
            if branch.role == "recover"
        )


def _only_distills(config: RunConfig, name: str) -> bool:
    """Check whether a branch's optimum is its teacher, which rewards and extrapolation change."""
    assert isinstance(config.algorithm, DistillationConfig)
    advantage = config.algorithm.advantage
    extrapolates = advantage.reference is not None and advantage.scale != 1
    return not (extrapolates or config.algorithm.all_branches()[name].rewards)
