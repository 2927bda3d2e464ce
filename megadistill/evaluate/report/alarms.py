"""Warnings that a run is not working, derived from its config and its metrics alone.

Nothing is stored, so the warnings survive resuming and show for any run that has metrics.
results/defaults.md describes how the thresholds were calibrated.

A signal's baseline is the branch's first step, or the teacher's held-out responses if the student
starts as that teacher. A held-out metric counts for a branch unless it uses another branch's pool
or another teacher. A warning clears once every signal that raised it is below `CLEAR_BELOW`.
`stalls.py` decides whether a gap is closing.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Literal

from megadistill.common.metrics import Row, branches_of, read_metrics
from megadistill.config import RunConfig
from megadistill.config.distillation import PrefixTokens
from megadistill.evaluate.report.branch_setup import (
    heldout_kls,
    responses_per_step,
    starts_at_teacher,
)
from megadistill.evaluate.report.gap_closure import GapTracker
from megadistill.evaluate.report.stalls import StallWatch
from megadistill.launch.rundir import RunDir

Kind = Literal["domain", "ending", "skipped", "stalled"]

KL_RISE = 0.12
"""The tolerated rise of the held-out KL to a preserving teacher, in nats per token."""
NLL_RISE = 0.25
"""The tolerated rise of the NLL of held-out reference answers, in nats per token."""
GAP_DROP = 0.25
"""The tolerated drop of a branch's mean gap, in nats per token."""
CAPPED_RISE = 0.3
"""The tolerated rise of the fraction of truncated responses."""
LENGTH_FACTOR = 4.0
"""The tolerated growth of a preserving branch's mean response length."""
AMPLE_TOKENS = 1024
"""The `rollout.max_tokens` from which a recovered model should end most of its responses."""
MOSTLY_COMPLETE = 0.1
"""The largest truncated fraction at which a teacher's held-out responses show its true length."""
WINDOW = 16
"""The minimum number of responses over which a branch's latest metrics are averaged."""
SKIP_WINDOW = 16
MAX_SKIPS = 4
"""The tolerated number of skipped steps among a branch's last `SKIP_WINDOW`."""
CLEAR_BELOW = 0.75
"""The fraction of its threshold to which a signal must return, so that warnings do not flicker."""

TITLES: Mapping[Kind, str] = {
    "domain": "the preserved domain degraded",
    "ending": "responses stopped ending",
    "skipped": "many steps were skipped",
    "stalled": "the gap is not closing",
}
ADVICE: Mapping[Kind, str] = {
    "domain": (
        "Check the model on your domain before you use it. To keep more of the domain, train again "
        "with a lower optimizer.lr or a larger share for this branch, or let `megadistill recover` "
        "choose the settings."
    ),
    "ending": (
        "Read some responses with `megadistill report`. If they repeat themselves or run past the "
        "answer, train again with a lower optimizer.lr, and check that the student and the teacher "
        "end a turn with the same token. If they are only long, raise rollout.max_tokens."
    ),
    "skipped": (
        "This branch is trained less than planned, and the trainer's log says why. Lower "
        "optimizer.lr, or raise checks.max_spike if the spikes are normal for its data."
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Alarm:
    """A warning about one branch. `str` gives its full text."""

    kind: Kind
    branch: str
    step: int
    """The step at which it appeared, or last reappeared."""
    evidence: str
    """The latest measurements that were past their thresholds, as sentences."""
    cleared_step: int | None = None
    """The step at which the measurements were back to normal, or None if they are not."""
    advice: str = ""
    """Advice for this alarm's cause, which replaces the default in `ADVICE`."""

    @property
    def is_active(self) -> bool:
        return self.cleared_step is None

    @property
    def title(self) -> str:
        """A few words that identify the warning within its run."""
        return f"{TITLES[self.kind].capitalize()} ({self.branch})"

    @property
    def summary(self) -> str:
        """The observation, without the advice."""
        what = f"(branch {self.branch}, step {self.step}): {TITLES[self.kind]}"
        if self.is_active:
            return f"Warning {what}. {self.evidence}"
        return f"Earlier warning {what}. {self.evidence} This cleared at step {self.cleared_step}."

    def __str__(self) -> str:
        if not self.is_active:
            return self.summary
        return f"{self.summary} {self.advice or ADVICE[self.kind]}"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Reading:
    """One signal at one step."""

    signal: str
    severity: float
    """The change since the start, as a multiple of what is tolerated."""
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class _Sample:
    """A branch's responses in one step, or in a few steps that end with `step`."""

    step: int
    count: float
    gap: float
    capped: float
    """The fraction that did not end: those that hit the limit, or were stopped in a loop."""
    tokens: float


def read_alarms(run: RunDir) -> list[Alarm]:
    """Return a run's warnings so far, including those that have cleared."""
    rows = read_metrics(run.metrics_file)
    return find_alarms(run.look_at_config(), rows) if rows else []


def news(alarms: Iterable[Alarm], step: int) -> list[str]:
    """Return the text of the warnings that appeared or cleared at `step`, for a log."""
    return [
        str(alarm)
        for alarm in alarms
        if step == (alarm.step if alarm.is_active else alarm.cleared_step)
    ]


def closing_lines(alarms: Iterable[Alarm]) -> list[str]:
    """Repeat the warnings that a run ends with, or return nothing if there are none."""
    active = [alarm.summary for alarm in alarms if alarm.is_active]
    if not active:
        return []
    return [f"The run is done with {counted(len(active))}. Check the model before use.", *active]


def counted(num_warnings: int) -> str:
    """Format a number of warnings."""
    return f"{num_warnings} warning{'' if num_warnings == 1 else 's'}"


def find_alarms(config: RunConfig, rows: Sequence[Row]) -> list[Alarm]:
    """Derive at most one warning of each kind per branch, in the order of their appearance."""
    tracker = AlarmTracker(config)
    for row in rows:
        tracker.add(row)
    return tracker.alarms


class AlarmTracker:
    """A run's warnings, updated one step at a time in constant time and memory."""

    def __init__(self, config: RunConfig) -> None:
        self.gaps = GapTracker(config)
        self._config = config
        self._stalls = {name: StallWatch(config, name, self.gaps) for name in self.gaps.branches}
        self._signals: dict[str, _BranchSignals] = {}
        self._skips: dict[str, deque[bool]] = {}
        self._raised: dict[tuple[Kind, str], dict[str, str]] = {}
        """The text of each signal that is past its threshold, by kind and branch."""
        self._alarms: dict[tuple[Kind, str], Alarm | None] = {}

    @property
    def alarms(self) -> list[Alarm]:
        """The warnings so far in the order of their appearance, including those that cleared."""
        return sorted(filter(None, self._alarms.values()), key=lambda alarm: alarm.step)

    def add(self, row: Row) -> None:
        """Take in the metrics of the next step."""
        if not self._signals:
            names = self._config.algorithm.all_branches()
            self._signals = {name: _BranchSignals(self._config, name, row) for name in names}
        for name, signals in self._signals.items():
            self._follow("domain", name, row["step"], signals.domain(row))
            self._follow("ending", name, row["step"], signals.ending(row))
        for name in branches_of(row):
            skips = self._skips.setdefault(name, deque(maxlen=SKIP_WINDOW))
            skips.append(bool(row.get("skipped")))
            text = f"By step {row['step']}, it had skipped {sum(skips)} of its last {len(skips)}."
            reading = _Reading(signal="skipped", severity=sum(skips) / MAX_SKIPS, text=text)
            self._follow("skipped", name, row["step"], [reading])
        self.gaps.add(row)
        for name, watch in self._stalls.items():
            watch.add(row)
            evidence, advice = (
                (watch.stall.evidence, watch.stall.advice) if watch.stall else ("", "")
            )
            self._update("stalled", name, row["step"], evidence, advice)

    def _follow(self, kind: Kind, branch: str, step: int, readings: Iterable[_Reading]) -> None:
        """Raise a warning when any signal passes its threshold, and clear it when all return."""
        raised = self._raised.setdefault((kind, branch), {})
        for reading in readings:
            if reading.severity > 1:
                raised[reading.signal] = reading.text
            elif reading.severity < CLEAR_BELOW:
                raised.pop(reading.signal, None)
        self._update(kind, branch, step, " ".join(raised.values()))

    def _update(self, kind: Kind, branch: str, step: int, evidence: str, advice: str = "") -> None:
        """Raise or renew a warning, or clear it if there is no `evidence`."""
        alarm = self._alarms.get((kind, branch))
        if evidence:
            since = alarm.step if alarm is not None and alarm.is_active else step
            alarm = Alarm(kind=kind, branch=branch, step=since, evidence=evidence, advice=advice)
        elif alarm is not None and alarm.is_active:
            alarm = replace(alarm, cleared_step=step)
        self._alarms[kind, branch] = alarm


class _BranchSignals:
    """One branch's baselines and latest windows. Both methods must see every row, in order."""

    def __init__(self, config: RunConfig, name: str, first_row: Row) -> None:
        self._config = config
        self._name = name
        self._is_preserved = config.algorithm.all_branches()[name].role == "preserve"
        self._count = responses_per_step(config, name)
        self._window_steps = math.ceil(WINDOW / (self._count or 1))

        self._heldout = list(_heldout_signals(config, name))
        self._first_measured: dict[str, Row] = {}
        # A branch's first turn may come several steps after the start.
        self._start_gap = 0.0 if starts_at_teacher(config, name) else None
        self._gap_samples: list[_Sample] = []
        self._earlier_window: _Sample | None = None

        self._first_sample = None
        if self._is_preserved:
            self._first_sample = _sample_before_training(config, name, first_row)
        self._latest_samples: deque[_Sample] = deque(maxlen=self._window_steps)

    def domain(self, row: Row) -> Iterator[_Reading]:
        """Rate a preserving branch's held-out metrics, and its gap in disjoint windows."""
        if not self._is_preserved:
            return
        for key, label, tolerated in self._heldout:
            if key in row:
                yield _rise(self._first_measured.setdefault(key, row), row, key, label, tolerated)
        if (sample := _sample(row, self._name, self._count)) is None:
            return
        if self._start_gap is None:
            self._start_gap = sample.gap
        self._gap_samples.append(sample)
        if len(self._gap_samples) == self._window_steps:
            window = _average(self._gap_samples)
            if self._earlier_window is not None:
                yield _gap_reading(self._start_gap, self._earlier_window, window)
            self._earlier_window = window
            self._gap_samples = []

    def ending(self, row: Row) -> Iterator[_Reading]:
        """Rate the truncation and length of the responses in a sliding window."""
        sample = _sample(row, self._name, self._count)
        if sample is None or self._config.rollout is None:
            return
        if self._first_sample is None:
            self._first_sample = sample
            return
        self._latest_samples.append(sample)
        if len(self._latest_samples) == self._window_steps:
            latest = _average(self._latest_samples)
            yield _ending_reading(self._config, self._name, self._first_sample, latest)


def _heldout_signals(config: RunConfig, name: str) -> Iterator[tuple[str, str, float]]:
    """Yield the key, the label and the tolerated rise of a preserving branch's held-out metrics."""
    branches = config.algorithm.all_branches()
    branch = branches[name]
    for metric in heldout_kls(config, name):
        yield f"heldout/{metric}/forward_kl", f"The held-out KL to its teacher ({metric})", KL_RISE
    other_pools = {other.pool for other in branches.values()} - {branch.pool}
    is_only_domain = sum(other.role == "preserve" for other in branches.values()) == 1
    for metric, answers in config.evaluate.answers.items():
        if answers.teacher is not None:
            continue
        if answers.pool == branch.pool or (is_only_domain and answers.pool not in other_pools):
            label = f"The NLL of the held-out answers ({metric})"
            yield f"heldout/{metric}/nll", label, NLL_RISE


def _rise(first: Row, row: Row, key: str, label: str, tolerated: float) -> _Reading:
    """Rate a held-out metric's rise, which must also exceed two standard errors."""
    error = math.hypot(first.get(f"{key}_stderr", 0.0), row.get(f"{key}_stderr", 0.0))
    return _Reading(
        signal=key,
        severity=(row[key] - first[key]) / max(tolerated, 2 * error),
        text=(
            f"{label} rose from {first[key]:.2f} to {row[key]:.2f} nats per token by step "
            f"{row['step']}."
        ),
    )


def _gap_reading(start: float, earlier: _Sample, latest: _Sample) -> _Reading:
    """Rate the drop of a branch's gap. A few bad responses can dominate one window's mean."""
    low, high = sorted(_gap_severity(start, window.gap) for window in (earlier, latest))
    return _Reading(
        signal="gap",
        # Both windows must agree, to raise the warning as well as to clear it.
        severity=low if low > 1 else min(high, 1.0),
        text=(
            f"Its mean gap fell from {start:.2f} to {latest.gap:.2f} nats per token by step "
            f"{latest.step}, when {latest.capped:.0%} of its responses were truncated."
        ),
    )


def _gap_severity(start: float, gap: float) -> float:
    """Rate a gap's drop. A large gap is noisy in proportion, so it must double."""
    return (start - gap) / max(GAP_DROP, abs(start))


def _ending_reading(config: RunConfig, name: str, first: _Sample, latest: _Sample) -> _Reading:
    """Compare a branch's truncated fraction and response length with its first sample."""
    assert config.rollout is not None
    limit = config.rollout.max_tokens
    is_preserved = config.algorithm.all_branches()[name].role == "preserve"
    # A terse specialist should reach a short limit more often as it recovers. A run that trains on
    # prefixes has a short limit by design.
    rule = getattr(config.algorithm, "tokens", None)
    is_short = limit < AMPLE_TOKENS or (isinstance(rule, PrefixTokens) and limit <= rule.tokens)
    may_grow = not is_preserved and config.algorithm.kind != "raft" and is_short
    or_looped = " or were stopped in a loop" if config.rollout.stop_loops else ""
    baseline = first
    if config.rollout.tail == "carry" and first.step:
        # The first step lacks the responses that it carried over, which may all be truncated.
        finished = config.rollout.carry.after
        baseline = replace(first, capped=finished * first.capped + 1 - finished)
    severity = _capped_severity(baseline, latest)
    if is_preserved:
        severity = max(severity, latest.tokens / max(first.tokens, 1.0) / LENGTH_FACTOR)
    if may_grow:  # It is then a problem only if the teacher likes the responses less, too.
        severity = min(severity, _gap_severity(first.gap, latest.gap))
    return _Reading(
        signal="ending",
        severity=severity,
        text=(
            f"From step {first.step} to step {latest.step}, the share of responses that hit "
            f"the limit of {limit} tokens{or_looped} went from {first.capped:.0%} to "
            f"{latest.capped:.0%}, and their mean length from {first.tokens:.0f} to "
            f"{latest.tokens:.0f} tokens."
        ),
    )


def _capped_severity(first: _Sample, latest: _Sample) -> float:
    """Rate the rise of the truncated fraction, which must also exceed three standard errors.

    The error is Agresti and Caffo's, which stays positive if all or no responses were truncated.
    """
    variance = 0.0
    for sample in (first, latest):
        fraction = (sample.capped * sample.count + 1) / (sample.count + 2)
        variance += fraction * (1 - fraction) / (sample.count + 2)
    return (latest.capped - first.capped) / max(CAPPED_RISE, 3 * math.sqrt(variance))


def _sample(row: Row, name: str, count: float) -> _Sample | None:
    """Return a branch's rollout metrics, or None if the step did not sample it."""
    keys = [f"{name}/{metric}" for metric in ("capped_fraction", "response_tokens")]
    if not all(key in row for key in keys):
        return None
    capped, tokens = (row[key] for key in keys)
    gap = row.get(f"{name}/gap", 0.0)  # A branch without a teacher has none.
    capped += row.get(f"{name}/loop_fraction", 0.0)
    return _Sample(step=row["step"], count=count, gap=gap, capped=capped, tokens=tokens)


def _sample_before_training(config: RunConfig, name: str, first_row: Row) -> _Sample | None:
    """Return the teacher's held-out responses as step 0, if they stand for the untrained student's.

    Without them, responses that stop ending before the branch's first turn would look normal.
    """
    branch = config.algorithm.all_branches()[name]
    if not branch.samples or not starts_at_teacher(config, name):
        return None
    for metric, heldout in config.evaluate.heldout.items():
        capped = first_row.get(f"texts/{metric}/truncated", 1.0)
        is_of_branch = (heldout.pool, heldout.teacher) == (branch.pool, branch.teacher)
        if is_of_branch and capped <= MOSTLY_COMPLETE:
            tokens = first_row[f"texts/{metric}/tokens"]
            return _Sample(step=0, count=heldout.prompts, gap=0.0, capped=capped, tokens=tokens)
    return None


def _average(window: Sequence[_Sample]) -> _Sample:
    """Average the samples of consecutive steps of a branch."""
    return _Sample(
        step=window[-1].step,
        count=sum(sample.count for sample in window),
        gap=fmean(sample.gap for sample in window),
        capped=fmean(sample.capped for sample in window),
        tokens=fmean(sample.tokens for sample in window),
    )
