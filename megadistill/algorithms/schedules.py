"""Branch schedules: how many prompts each branch draws at a step, and the weight of its loss.

An adaptive schedule updates itself in `observe` and saves its state through `state`, so a resumed
run draws the same prompts as an uninterrupted one.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol

import numpy as np

from megadistill.algorithms.coherence import agreement, interference
from megadistill.config.algorithm import CamopdConfig, MopdConfig
from megadistill.config.distillation import (
    BranchConfig,
    CounteractionSchedule,
    CycleSchedule,
    GapSchedule,
    VelocitySchedule,
    apportion,
)
from megadistill.config.schema import RunConfig
from megadistill.types import FloatArray

State = Mapping[str, Any]
"""A schedule's checkpointed state, as JSON values."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The mean token gaps of one branch in one step."""

    gap: float
    """Teacher minus student log-prob, which estimates -KL(student || teacher)."""
    gap_absolute: float


class BranchSchedule(Protocol):
    """A branch schedule. The default methods are those of a fixed, stateless one."""

    def draws(self, step: int) -> Mapping[str, int]:
        """Return the number of prompts that each active branch draws at `step`, counted from 0."""

    def factor(self, branch: str) -> float:
        """Return the current factor on the branch's loss, which multiplies its `scale`."""
        return 1.0

    def observe(self, step: int, readings: Mapping[str, Reading]) -> dict[str, float]:
        """Update the schedule and return metrics to log. A skipped step has no readings."""
        return {}

    def state(self) -> dict[str, Any]:
        """Return the state to save in a checkpoint."""
        return {}


@dataclass
class Cycle(BranchSchedule):
    """A repeating sequence of draws, as in CaMOPD Eq. (5). A fixed mix is a cycle of length 1."""

    period: Sequence[Mapping[str, int]]

    def draws(self, step: int) -> Mapping[str, int]:
        return self.period[step % len(self.period)]


@dataclass
class GapFollowing(Cycle):
    """Open-MOPD (arXiv:2608.19098): a branch with gap m has the loss factor (m / mean m)^alpha."""

    config: GapSchedule
    gaps: dict[str, float] = field(default_factory=dict)
    """Moving average of the mean |gap| of each branch observed so far."""

    def factor(self, branch: str) -> float:
        if branch not in self.gaps:
            return 1.0
        reference = float(np.mean(list(self.gaps.values())))
        return gap_factor(self.gaps[branch], reference, self.config)

    def observe(self, step: int, readings: Mapping[str, Reading]) -> dict[str, float]:
        decay = self.config.decay
        for name, reading in readings.items():
            before = self.gaps.get(name, reading.gap_absolute)
            self.gaps[name] = decay * before + (1 - decay) * reading.gap_absolute
        return {f"{name}/schedule_factor": self.factor(name) for name in self.gaps}

    def state(self) -> dict[str, float]:
        return dict(self.gaps)


def gap_factor(gap: float, reference: float, config: GapSchedule) -> float:
    """Return (gap / reference)^alpha, clipped to the bounds, or 1 if all gaps are zero."""
    if not reference:
        return 1.0
    ratio = gap / reference
    if not ratio and config.alpha < 0:
        return config.high
    return float(np.clip(ratio**config.alpha, config.low, config.high))


@dataclass
class VelocityFollowing(BranchSchedule):
    """D3-MOPD (arXiv:2608.24987): shares follow each remaining gap times its rate of decrease."""

    config: VelocitySchedule
    batch_size: int
    seed: int
    delay: int
    """Number of steps whose prompts are drawn ahead of time. New shares start after them."""
    shares: dict[str, float]
    """Each branch's current share of the batch."""
    next_shares: dict[str, float]
    next_from: int = 0
    """The step at which `next_shares` takes effect."""
    branches: dict[str, GapHistory] = field(default_factory=dict)

    def draws(self, step: int) -> Mapping[str, int]:
        shares = self.next_shares if step >= self.next_from else self.shares
        if self.config.jitter:
            generator = np.random.default_rng([self.seed, step])
            noise = generator.uniform(-1, 1, len(shares)) * self.config.jitter
            shares = dict(zip(shares, np.array([*shares.values()]) * (1 + noise), strict=True))
        return apportion(self.batch_size, shares)

    def observe(self, step: int, readings: Mapping[str, Reading]) -> dict[str, float]:
        for name, reading in readings.items():
            self.branches.setdefault(name, GapHistory()).add(-reading.gap, self.config)
        if (step + 1) % self.config.every == 0:
            for history in self.branches.values():
                history.remember(self.config)
            if step >= self.next_from:
                self.shares = self.next_shares
            self.next_shares = self._new_shares()
            self.next_from = step + 1 + self.delay
        return {f"{name}/schedule_share": share for name, share in self.next_shares.items()}

    def state(self) -> dict[str, Any]:
        return {
            "shares": self.shares,
            "next_shares": self.next_shares,
            "next_from": self.next_from,
            "branches": {name: asdict(history) for name, history in self.branches.items()},
        }

    def _new_shares(self) -> dict[str, float]:
        """Compute new shares. They stay equal until every branch has a velocity."""
        histories = [self.branches.get(name) for name in self.shares]
        scores = [h.remaining[-1] * h.velocity() for h in histories if h and len(h.remaining) > 1]
        if len(scores) < len(histories):
            return dict.fromkeys(self.shares, 1 / len(self.shares))
        shares = shares_of(scores, self.config.temperature, self.config.floor)
        return dict(zip(self.shares, shares, strict=True))


@dataclass
class GapHistory:
    """The history of one branch's gap, relative to its first observations."""

    count: int = 0
    first: float = 0.0
    """Sum of the first observations."""
    average: float = 0.0
    """Moving average of the gap."""
    remaining: list[float] = field(default_factory=list)
    """The relative gap at the end of each recent window, oldest first."""

    def add(self, gap: float, config: VelocitySchedule) -> None:
        """Record one step's gap."""
        if self.count < config.first:
            self.first += gap
        rate = 1 / config.smoothing
        self.average = gap if not self.count else (1 - rate) * self.average + rate * gap
        self.count += 1

    def remember(self, config: VelocitySchedule) -> None:
        """Close a window, unless there are still too few observations to normalize by."""
        if self.count >= config.first:
            start = max(self.first / config.first, config.least_first)
            self.remaining = [*self.remaining, self.average / start][-config.windows - 1 :]

    def velocity(self) -> float:
        """Return the mean decrease per window over the recorded windows, at least 0."""
        return max((self.remaining[0] - self.remaining[-1]) / (len(self.remaining) - 1), 0.0)


@dataclass(frozen=True, slots=True)
class ScheduleBlock:
    """A run of recovery steps, followed by one step of each preserving branch."""

    first: int
    """Number of the block's first step."""
    repeats: int
    """Number of recovery steps."""
    recovered: int = 0
    """Number of recovery steps in earlier blocks, which determines the next recovering branch."""


@dataclass
class Counteraction(BranchSchedule):
    """Blocks of n_g recovery steps, where n_g grows with the conflict between the gradients."""

    config: CounteractionSchedule
    recovering: Sequence[str]
    preserving: Sequence[str]
    batch_size: int
    delay: int
    """Number of steps whose prompts are drawn ahead of time. Their block keeps its length."""
    block: ScheduleBlock
    """The last block whose length was fixed at the latest measurement."""
    repeats: int
    """n_g of all later blocks."""

    def draws(self, step: int) -> Mapping[str, int]:
        block = self._block_of(step)
        offset = step - block.first
        if offset < block.repeats:
            name = self.recovering[(block.recovered + offset) % len(self.recovering)]
        else:
            name = self.preserving[offset - block.repeats]
        return {name: self.batch_size}

    def observe(self, step: int, readings: Mapping[str, Reading]) -> dict[str, float]:
        return {"schedule/repeats": self._block_of(step).repeats}

    def learn(self, steps_taken: int, gradients: Mapping[str, FloatArray]) -> dict[str, float]:
        """Set n_g from the branches' gradients, measured after `steps_taken` steps."""
        recover, preserve = (
            np.mean([gradients[name] for name in names], axis=0)
            for names in (self.recovering, self.preserving)
        )
        _, cosine = interference(recover, preserve)
        cosine = 0.0 if math.isnan(cosine) else cosine
        self.block = self._block_of(steps_taken - 1 + self.delay)
        self.repeats = repeats_for(cosine, self.config.repeats)
        return {"schedule/cosine": cosine, **agreement(gradients)}

    def state(self) -> dict[str, float]:
        return {**asdict(self.block), "next_repeats": self.repeats}

    def _block_of(self, step: int) -> ScheduleBlock:
        block = self.block
        end = block.first + block.repeats + len(self.preserving)
        if step < end:
            return block
        num_between, offset = divmod(step - end, self.repeats + len(self.preserving))
        recovered = block.recovered + block.repeats + num_between * self.repeats
        return ScheduleBlock(step - offset, self.repeats, recovered)


def repeats_for(cosine: float, repeats: int) -> int:
    """Return n_g = clip(round(repeats (1 - cosine)), 1, 2 repeats)."""
    return min(max(round(repeats * (1 - cosine)), 1), 2 * repeats)


def counteraction(
    config: CounteractionSchedule,
    branches: Mapping[str, BranchConfig],
    batch_size: int,
    *,
    delay: int,
    state: State,
) -> Counteraction:
    """Construct the counteraction schedule and restore its `state`."""
    start = {"first": 0, "repeats": config.repeats, "recovered": 0, "next_repeats": config.repeats}
    values = {name: int(value) for name, value in (start | dict(state)).items()}
    repeats = values.pop("next_repeats")
    recovering, preserving = (
        [name for name, branch in branches.items() if branch.role == role]
        for role in ("recover", "preserve")
    )
    return Counteraction(
        config, recovering, preserving, batch_size, delay, ScheduleBlock(**values), repeats
    )


def make_schedule(
    algorithm: MopdConfig | CamopdConfig, config: RunConfig, state: State
) -> BranchSchedule:
    """Construct the schedule of `algorithm.schedule` and restore its `state`."""
    size = config.batch.size
    if isinstance(algorithm, CamopdConfig):
        counts = algorithm.schedule
        order = ["general"] * counts.general + ["domain"] * counts.domain
        return Cycle([{name: size} for name in order])
    schedule = algorithm.schedule
    if isinstance(schedule, CycleSchedule):
        return Cycle([{name: size} for name in schedule.order])
    delay = config.rollout.max_staleness if config.rollout else 0
    if isinstance(schedule, CounteractionSchedule):
        return counteraction(schedule, algorithm.branches, size, delay=delay, state=state)
    branches = list(algorithm.branches)
    if isinstance(schedule, VelocitySchedule):
        return velocity_following(
            schedule, branches, size, seed=config.seed, delay=delay, state=state
        )
    period = [apportion(size, schedule.first_shares(branches))]
    if isinstance(schedule, GapSchedule):
        return GapFollowing(period, schedule, dict(state))
    return Cycle(period)


def velocity_following(
    config: VelocitySchedule,
    branches: Sequence[str],
    batch_size: int,
    *,
    seed: int,
    delay: int,
    state: State,
) -> VelocityFollowing:
    """Construct the velocity schedule and restore its `state`."""
    initial = config.first_shares(branches)
    restored = {"shares": initial, "next_shares": initial, **state}
    histories = {
        name: GapHistory(**history) for name, history in restored.pop("branches", {}).items()
    }
    return VelocityFollowing(config, batch_size, seed, delay, **restored, branches=histories)


def shares_of(scores: Sequence[float], temperature: float, floor: float) -> list[float]:
    """Turn scores into shares: a softmax of score / max score, floored and renormalized (D3-MOPD).

    The shares are equal if no score is positive, which can happen because the gaps are sampled
    estimates.
    """
    largest = max(scores)
    raised = [
        math.exp((score / largest - 1) / temperature) if largest > 0 else 1.0 for score in scores
    ]
    bounded = [max(value / sum(raised), floor) for value in raised]
    return [value / sum(bounded) for value in bounded]
