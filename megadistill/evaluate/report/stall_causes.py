"""Finds the likely cause of a gap that does not close, and the setting that would fix it."""

import math
from dataclasses import dataclass

from megadistill.common.metrics import Row, branches_of
from megadistill.config import RunConfig
from megadistill.evaluate.report.gap_closure import Gap, GapTracker

LARGE_RISE = 0.12
"""The rise of a KL that small updates cannot explain, in nats per token."""
CLEAR_CHANGE = 0.2
"""The fraction by which a gap must grow or fall, beyond its noise, to count as evidence."""
MOST = 0.5
"""The fraction of skipped steps or masked tokens that explains a stall."""
SMALL_SHARE = 0.1
"""The share of the training below which other branches outweigh a branch."""
MIN_NORM_IN_EPS = 1000
"""The gradient norm, in units of Adam's epsilon, below which the epsilon damps the updates of any
model with a million weights or more."""
ROUNDED_AWAY = 1e-4
"""The sum of learning rates below which most bf16 weights do not change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """A gap that does not close."""

    evidence: str
    """The measurement and its likely cause, as sentences."""
    advice: str
    metric: str | None = None
    """The held-out metric that shows it, if any."""


@dataclass(slots=True)
class Evidence:
    """Running statistics of one branch's updates."""

    steps: int = 0
    skipped: int = 0
    masked: float = 0.0
    token_share: float = 0.0
    """The last two are sums over the branch's steps."""
    rates: float = 0.0
    """The sum of the learning rates of all steps."""
    max_grad_norm: float | None = None
    most_closed: float = 0.0
    """The largest fraction of the gap that had closed at any time, minus two standard errors."""
    movement: float = 0.0
    """The largest change of any held-out KL, in nats per token."""

    def add(self, row: Row, name: str, gaps: GapTracker) -> None:
        """Take in the next step's metrics, which `gaps` must already have seen."""
        self.rates += row.get("learning_rate", 0.0)
        for kl in (*gaps.forward.values(), *gaps.reverse.values()):
            self.movement = max(self.movement, abs(kl.latest - kl.start))
        if gap := gaps.branches[name].current:
            self.most_closed = max(self.most_closed, gap.closed - 2 * gap.error)
        if name not in branches_of(row):
            return
        self.steps += 1
        self.skipped += bool(row.get("skipped"))
        self.masked += row.get(f"{name}/masked_fraction", 0.0)
        keys = row.keys() & {f"{name}/token_share", f"{name}/fixed/token_share"}
        self.token_share += sum(row[key] for key in keys) if keys else 1.0
        if math.isfinite(row.get("grad_norm", math.nan)):
            self.max_grad_norm = max(self.max_grad_norm or 0.0, row["grad_norm"])


def teacher_is_student(config: RunConfig, name: str) -> Stall:
    """Describe a branch that has no gap to close."""
    teacher = config.algorithm.all_branches()[name].teacher
    return Stall(
        evidence=f"Its teacher, {teacher}, is the student itself, so there is nothing to recover.",
        advice=(
            f"Start a new run in which student.path is the fine-tuned model, and "
            f"teachers.{teacher}.path is the model whose abilities it should regain."
        ),
    )


def explain(config: RunConfig, name: str, gap: Gap, evidence: Evidence, gaps: GapTracker) -> Stall:
    """Describe a gap that has failed to close, with the first cause that the evidence supports."""
    cause, advice = (
        _lost_updates(config, name, evidence)
        or _other_branches(config, name, gap, evidence, gaps)
        or _large_updates(config, gap, evidence, gaps)
        or _small_updates(config, gap, evidence)
    )
    what = f"The held-out KL ({gap.metric})" if gap.metric else "The on-policy KL"
    return Stall(
        evidence=(
            f"{what} went from {gap.start:.3f} to {gap.latest:.3f} nats per token by step "
            f"{gap.step}, so {gap.outcome}. The likely cause is that {cause}."
        ),
        advice=advice,
        metric=gap.metric,
    )


def _lost_updates(config: RunConfig, name: str, evidence: Evidence) -> tuple[str, str] | None:
    """Blame skipped steps or masked tokens, if they are the majority."""
    if evidence.skipped >= MOST * evidence.steps:
        return (
            f"{evidence.skipped} of the branch's {evidence.steps} steps were skipped",
            "The trainer's log says why. Raise checks.max_spike if the spikes are normal for this "
            "data, or start a new run with a lower optimizer.lr.",
        )
    masked = evidence.masked / evidence.steps
    if masked < MOST:
        return None
    cause = f"the importance weights masked {masked:.0%} of the branch's tokens"
    bounds = "with algorithm.importance.kind set to truncate"
    if config.rollout is not None and (settings := config.rollout.off_policy_settings):
        return cause, f"Start a new run without {settings}, or {bounds}."
    if config.rollout is not None and config.rollout.max_staleness:
        return cause, f"Start a new run with a lower rollout.max_staleness, or {bounds}."
    return cause, (
        f"The engines and the trainer disagree, as {name}/log_ratio_absolute shows. Start a new "
        f"run in a higher precision, or {bounds}."
    )


def _other_branches(
    config: RunConfig, name: str, gap: Gap, evidence: Evidence, gaps: GapTracker
) -> tuple[str, str] | None:
    """Blame the other branches, if they get nearly all the training or their teacher gains."""
    if len(config.algorithm.all_branches()) == 1:
        return None
    key = f"algorithm.{config.algorithm.branch_key.format(name)}.scale"
    advice = f"Start a new run with a larger share for it in algorithm.schedule, or a higher {key}."
    share = evidence.token_share / gap.step
    if share < SMALL_SHARE:
        return f"this branch gets only {share:.0%} of the training", advice
    teacher = config.algorithm.all_branches()[name].teacher
    for metric, kl in gaps.forward.items():
        has_fallen = kl.start - kl.latest > CLEAR_CHANGE * max(kl.start, gap.start)
        if has_fallen and config.evaluate.teachers[metric] != teacher:
            change = f"fell from {kl.start:.3f} to {kl.latest:.3f}"
            return f"other branches outweigh it, since the held-out KL ({metric}) {change}", advice
    return None


def _large_updates(
    config: RunConfig, gap: Gap, evidence: Evidence, gaps: GapTracker
) -> tuple[str, str] | None:
    """Blame a high learning rate, if the student has moved far without getting closer."""
    risen = [kl for kl in gaps.forward.values() if kl.latest - kl.start > LARGE_RISE]
    if gap.closed + 2 * gap.error < -CLEAR_CHANGE:
        sign = ""
    elif evidence.most_closed - gap.closed - 2 * gap.error > CLEAR_CHANGE:
        sign = ", since the gap had been smaller before"
    elif risen:
        sign = f", since the held-out KL ({risen[0].metric}) rose to {risen[0].latest:.3f}"
    else:
        return None
    return (
        f"{_named_rate(config)} is too high{sign}",
        "Start a new run with an optimizer.lr that is 3 to 10 times lower.",
    )


def _named_rate(config: RunConfig) -> str:
    rate = config.optimizer.lr
    return "the measured learning rate" if rate == "auto" else f"the learning rate of {rate:g}"


def _small_updates(config: RunConfig, gap: Gap, evidence: Evidence) -> tuple[str, str]:
    """Blame whatever keeps the weights from changing, which is usually the learning rate."""
    optimizer = config.optimizer
    norm = evidence.max_grad_norm
    if norm is not None:
        norm = min(norm, optimizer.clip_grad or math.inf)
    if norm is not None and norm < MIN_NORM_IN_EPS * optimizer.eps:
        is_clipped = 0 < optimizer.clip_grad == norm
        return (
            f"gradients with a norm of at most {norm:.2g} are too small for Adam's epsilon",
            "Start a new run with a lower optimizer.eps"
            + (" or a higher optimizer.clip_grad." if is_clipped else "."),
        )
    factor = "10 to 100" if gap.closed < 0.03 else "3 to 10"
    higher_rate = f"an optimizer.lr that is {factor} times higher"
    is_bf16 = (config.student.precision or config.precision) != "fp32"
    rounds_away = is_bf16 and optimizer.rounding == "nearest" and config.student.lora is None
    if rounds_away and evidence.rates < ROUNDED_AWAY:
        return (
            f"{_named_rate(config)} is too low for bf16, which rounds away most "
            f"updates until the steps' rates add up to about {ROUNDED_AWAY:.0e} "
            f"(so far {evidence.rates:.1e})",
            f"Start a new run with optimizer.rounding set to stochastic, {higher_rate}, or both.",
        )
    return (
        f"{_named_rate(config)} is too low",
        f"Start a new run with {higher_rate}.",
    )
