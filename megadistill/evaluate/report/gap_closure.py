"""Measures how much of the gap between the student and a recovering branch's teacher has closed.

The gap is the held-out KL(teacher || student). It can also be estimated from the student's own
responses, as minus the branch's `gap` metric, which is noisy because every step has other prompts.
Everything here follows from the config and the metrics.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

from megadistill.common.metrics import Row
from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig
from megadistill.evaluate.report.branch_setup import (
    heldout_kls,
    responses_per_step,
    starts_at_teacher,
)

NO_GAP = 1e-5
"""The held-out KL or mean absolute gap below which two models are the same, in nats per token."""
MIN_SAMPLED_GAP = 0.01
"""The smallest on-policy gap of which a fraction is more than noise, in nats per token."""
FIRST_RESPONSES = 32
MAX_FIRST_STEPS = 4
"""The on-policy baseline's size. It is short, because a healthy run's gap falls from the start."""
LATEST_RESPONSES = 64
MIN_LATEST_STEPS = 4
MAX_LATEST_STEPS = 16
"""The size of the sliding window that is compared with that baseline."""
SPARSE_EVALUATION = 0.25
"""The evaluation interval, as a fraction of the run, above which an estimate is shown at first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A held-out loss or a gap at the start of a run and at `step`, in nats per token."""

    step: int
    start: float
    latest: float
    metric: str | None = None
    """The name of the held-out metric, or None for an on-policy estimate."""
    error: float = 0.0
    """The standard error of `closed`. Held-out texts are always the same, so they have none."""

    @property
    def closed(self) -> float:
        """The fraction of the initial gap that has closed, which is negative if it has grown."""
        return 1 - self.latest / self.start

    @property
    def outcome(self) -> str:
        """The closed fraction in words."""
        about = "" if self.metric else "about "
        percent = round(100 * self.closed)
        if percent < 0:
            return f"the gap has grown by {about}{-percent}%"
        return f"{about}{percent}% of the gap has closed"


class BranchGap:
    """The measurements of one recovering branch's gap."""

    def __init__(self, config: RunConfig, name: str) -> None:
        self.heldout: Gap | None = None
        self.sampled: Gap | None = None
        self.metric = next(iter(heldout_kls(config, name)), None)
        self.has_no_gap = starts_at_teacher(config, name)
        """Whether the student starts as the teacher, or as a copy of it."""

        branch = config.algorithm.all_branches()[name]
        self._name = name
        self._has_context = branch.teacher_context is not None
        # After a warmup on fixed answers, the first responses no longer show the initial gap.
        # A teacher that follows the student closes the gap itself, or keeps it open.
        is_frozen = config.teachers[branch.teacher or ""].ema_rate is None
        self._samples_show_progress = is_frozen and not branch.fixed_warmup
        self._is_evaluated_late = config.evaluate.every > SPARSE_EVALUATION * config.steps
        count = responses_per_step(config, name) or 1
        self._first_steps = min(math.ceil(FIRST_RESPONSES / count), MAX_FIRST_STEPS)
        latest_steps = max(math.ceil(LATEST_RESPONSES / count), MIN_LATEST_STEPS)
        self._first: list[float] = []
        self._latest: deque[float] = deque(maxlen=min(latest_steps, MAX_LATEST_STEPS))

    @property
    def current(self) -> Gap | None:
        """The held-out gap, or the on-policy one if no evaluation is going to show it soon."""
        if self.heldout is None:
            return self.sampled
        if self.heldout.step == 0 and self._is_evaluated_late:
            return self.sampled or self.heldout
        return self.heldout

    def add(self, row: Row, heldout: Gap | None) -> None:
        """Take in the next step's metrics, and the latest values of this branch's `metric`."""
        if heldout is not None and heldout.start > NO_GAP:
            self.heldout = heldout
        elif heldout is not None and not self._has_context:
            self.has_no_gap = True
        if row["step"] == 1 and row.get(f"{self._name}/gap_absolute", math.inf) < NO_GAP:
            self.has_no_gap = True
        if self.has_no_gap:
            self.heldout = None
        elif self._samples_show_progress and math.isfinite(row.get(f"{self._name}/gap", math.nan)):
            self._add_sample(row["step"], -row[f"{self._name}/gap"])

    def _add_sample(self, step: int, gap: float) -> None:
        if len(self._first) < self._first_steps:
            self._first.append(gap)
            return
        self._latest.append(gap)
        start = fmean(self._first)
        if start < MIN_SAMPLED_GAP or len(self._latest) < MIN_LATEST_STEPS:
            return
        # Unlike deviations from the mean, differences between neighbors hardly depend on a trend.
        variance = fmean([(after - before) ** 2 for before, after in pairwise(self._latest)]) / 2
        error = math.sqrt(variance / len(self._first) + variance / len(self._latest)) / start
        self.sampled = Gap(step=step, start=start, latest=fmean(self._latest), error=error)


class GapTracker:
    """A run's held-out losses and closed gaps, updated one step at a time in constant time."""

    def __init__(self, config: RunConfig) -> None:
        self.forward: dict[str, Gap] = {}
        self.reverse: dict[str, Gap] = {}
        """The KL(teacher || student) and KL(student || teacher) of each held-out metric."""
        self.nll: dict[str, Gap] = {}
        """The negative log-likelihood of each metric in `evaluate.answers`."""
        self.branches = {name: BranchGap(config, name) for name in recovering_branches(config)}
        self._tracked = (
            ("forward_kl", self.forward, list(config.evaluate.teachers)),
            ("reverse_kl", self.reverse, list(config.evaluate.teachers)),
            ("nll", self.nll, list(config.evaluate.answers)),
        )

    def add(self, row: Row) -> None:
        """Take in the metrics of the next step."""
        for quantity, gaps, metrics in self._tracked:
            for metric in metrics:
                value = row.get(f"heldout/{metric}/{quantity}", math.nan)
                if math.isfinite(value):
                    start = gaps[metric].start if metric in gaps else value
                    gaps[metric] = Gap(step=row["step"], start=start, latest=value, metric=metric)
        for branch in self.branches.values():
            branch.add(row, self.forward.get(branch.metric or ""))

    @property
    def current(self) -> dict[str, Gap]:
        """The best measurement so far of each recovering branch that has one."""
        return {name: gap for name, branch in self.branches.items() if (gap := branch.current)}

    def metrics(self, step: int) -> dict[str, float]:
        """Return the closed fractions that were measured at `step`, which must be the latest."""
        return {
            f"{name}/{key}": gap.closed
            for name, branch in self.branches.items()
            for key, gap in (("gap_closed", branch.heldout), ("gap_closed_sampled", branch.sampled))
            if gap is not None and gap.step == step
        }

    def lines(self, step: int | None = None) -> list[str]:
        """Describe the latest measurements, or only those that were made at `step`."""
        lines = []
        for title, gaps in (("KL", self.forward), ("NLL", self.nll)):
            if shown := [gap for gap in gaps.values() if step in (None, gap.step)]:
                described = ", ".join(map(self._describe, shown))
                lines.append(f"Held-out {title} at step {shown[0].step}: {described}")
        lines += [
            f"On-policy KL at step {gap.step}: {name} {_change(gap)} ({gap.outcome})"
            for name, gap in self.current.items()
            if gap.metric is None and step in (None, gap.step)
        ]
        return lines

    def _describe(self, kl: Gap) -> str:
        if kl.step == 0:
            return f"{kl.metric} {kl.latest:z.3f}"
        is_closing = any(branch.heldout is kl for branch in self.branches.values())
        return f"{kl.metric} {_change(kl)}" + (f" ({kl.outcome})" if is_closing else "")


def recovering_branches(config: RunConfig) -> list[str]:
    """Return the branches that are meant to bring the student closer to their teacher."""
    if not isinstance(config.algorithm, DistillationConfig):
        return []
    # A mixture of fixed answers with a validation loss trades its parts against each other.
    has_validation_loss = config.evaluate.best is not None
    return [
        name
        for name, branch in config.algorithm.all_branches().items()
        if branch.role == "recover" and branch.teacher is not None
        if not (branch.fixed and has_validation_loss)
    ]


def with_closed_gaps(config: RunConfig, rows: Iterable[Row]) -> Iterator[Row]:
    """Add the closed fractions to the metrics of a run, which may not have logged them."""
    tracker = GapTracker(config)
    for row in rows:
        tracker.add(row)
        yield {**row, **tracker.metrics(row["step"])}


def _change(gap: Gap) -> str:
    return f"{gap.start:z.3f} -> {gap.latest:z.3f}"
