"""Skipping of optimizer steps whose loss or gradient norm spikes or is not finite."""

import logging
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from megadistill.config.schema import ChecksConfig
from megadistill.models.megatron.training import require_finite

log = logging.getLogger(__name__)

WINDOW = 16
"""The number of a branch's recent steps that define a spike. Detection starts once it is full."""
LEVEL_STEPS = 3
"""The number of a branch's latest spikes that must agree to count as a lasting change."""
MAX_RISE = 3.0
"""The limit on all of a branch's lasting changes together, as a multiple of its level before them.

Skipped steps change no weights, so the spikes of a model that has diverged agree too.
"""
MIN_GRAD_NORM = 1e-8
"""The norm below which a gradient is rounding error, as when each group's rewards are equal."""

Steps = list[list[float]]
"""The loss and the gradient norm of some steps, oldest first. A non-finite step has no values."""


class Guard:
    """The check that accepts or skips each optimizer step.

    Loss and gradient norm are equal on all ranks, so all ranks reach the same decision.
    """

    def __init__(self, config: ChecksConfig, state: Mapping[str, Any]) -> None:
        """Restore the result of an earlier `state()` call, which is empty for a new run."""
        self._config = config
        self._skipped: int = state.get("skipped", 0)
        """The number of consecutive skipped steps, of any branches."""
        self._seen: dict[str, Steps] = {
            branch: [[loss, norm] for loss, norm in steps if norm >= MIN_GRAD_NORM]
            for branch, steps in state.get("seen", {}).items()
        }
        """Each branch's latest accepted steps with a gradient."""
        self._streaks: dict[str, Steps] = dict(state.get("streaks", {}))
        """The steps that each branch has skipped since its last accepted one."""
        self._origins: dict[str, Steps] = dict(state.get("origins", {}))
        """Each branch's accepted steps before its first lasting change."""

    def state(self) -> dict[str, Any]:
        """Return the JSON state that a resumed run needs. It is empty for most runs."""
        state = {
            "skipped": self._skipped,
            "seen": dict(self._seen),
            "streaks": dict(self._streaks),
            "origins": dict(self._origins),
        }
        return {name: value for name, value in state.items() if value}

    def accepts(self, branch: str, loss: float, grad_norm: float) -> bool:
        """Return whether to take the step.

        Raises `FloatingPointError` if the branch has already skipped `checks.max_skipped_steps`
        of its steps in a row, unless its spikes have settled at a moderate level. For a
        non-finite step, consecutive skips of any branches count too.
        """
        streak = self._streaks.get(branch, [])
        try:
            require_finite(loss, grad_norm)
        except FloatingPointError as error:
            self._skip(branch, [], error, max(len(streak), self._skipped))
            return False
        if grad_norm < MIN_GRAD_NORM:
            # Such a step shows neither the usual level nor that the branch has recovered.
            self._skipped = 0
            return True
        values = [loss, grad_norm]
        if spike := self._find_spike(branch, values):
            latest = [*streak, values][-LEVEL_STEPS:]
            if len(streak) < self._config.max_skipped_steps or not self._is_level(branch, latest):
                self._skip(branch, values, spike, len(streak))
                return False
            self._adapt(branch, latest, spike)
        if self._config.max_spike is not None:
            self._seen[branch] = [*self._seen.get(branch, []), values][-WINDOW:]
        self._skipped = 0
        self._streaks.pop(branch, None)
        return True

    def _skip(
        self, branch: str, values: list[float], error: FloatingPointError, num_before: int
    ) -> None:
        """Record a skipped step, or raise `error` if too many were skipped before it."""
        if num_before >= self._config.max_skipped_steps:
            if num_before:
                error.add_note(
                    f"Before this step of branch {branch}, {num_before} step(s) were skipped, "
                    "which is the limit set by checks.max_skipped_steps."
                )
            raise error
        self._skipped += 1
        self._streaks[branch] = [*self._streaks.get(branch, []), values]
        log.warning("Skipping this step. %s", error)

    def _adapt(self, branch: str, level: Steps, spike: FloatingPointError) -> None:
        """Measure later spikes from `level`, or raise `spike` if it has risen over `MAX_RISE`."""
        assert self._config.max_spike is not None
        origin = self._origins.get(branch, self._seen[branch])
        for value, (center, deviation) in zip(level[-1], _spreads(origin), strict=True):
            # A loss can be centered on zero, where only its noise gives a scale.
            scale = max(abs(center), self._config.max_spike * deviation)
            if scale and value > center + MAX_RISE * scale:
                spike.add_note(
                    f"A lasting rise from {center:.4g} to {value:.4g} suggests that the run has "
                    "diverged. Train again with a lower optimizer.lr, or resume with "
                    "checks.max_spike=null if you expect this rise."
                )
                raise spike
        log.warning(
            "Branch %s has settled at a loss of about %.4g and a gradient norm of about %.4g. "
            "Its steps are taken again, and spikes are now measured from that level.",
            branch,
            *level[-1],
        )
        self._seen[branch] = _moved_to(self._seen[branch], level)
        if self._seen[branch]:  # A history without noise is no baseline.
            self._origins[branch] = origin

    def _find_spike(self, branch: str, values: Sequence[float]) -> FloatingPointError | None:
        """Describe a value that is over `max_spike` median absolute deviations above its median."""
        history = self._seen.get(branch, [])
        if self._config.max_spike is None or len(history) < WINDOW:
            return None
        names = ("loss", "gradient norm before clipping")
        for name, value, (center, deviation) in zip(names, values, _spreads(history), strict=True):
            if value > center + self._config.max_spike * deviation:
                return FloatingPointError(
                    f"The {name} is {value:.4g}, but recent steps of branch {branch} had "
                    f"{center:.4g} +- {deviation:.2g}. This spike exceeds checks.max_spike = "
                    f"{self._config.max_spike:g} deviations, so the weights were not updated."
                )
        return None

    def _is_level(self, branch: str, spikes: Steps) -> bool:
        """Return whether `spikes` differ by at most the spike threshold, or half of their rise."""
        assert self._config.max_spike is not None
        if len(spikes) == 1 or not all(spikes):
            return False
        columns = zip(*spikes, strict=True)
        for values, (center, deviation) in zip(columns, _spreads(self._seen[branch]), strict=True):
            tolerated = max(self._config.max_spike * deviation, abs(median(values) - center) / 2)
            if max(values) - min(values) > tolerated:
                return False
        return True


def _spreads(steps: Steps) -> list[tuple[float, float]]:
    """Return the median and the median absolute deviation of the loss and of the gradient norm."""
    spreads = []
    for values in zip(*steps, strict=True):
        center = median(values)
        spreads.append((center, median(abs(value - center) for value in values)))
    return spreads


def _moved_to(history: Steps, level: Steps) -> Steps:
    """Center `history` on a new level, so that detection continues without a pause.

    Its noise grows in proportion to the gradient norm. A history without noise is discarded.
    """
    (old_loss, loss_deviation), (old_norm, norm_deviation) = _spreads(history)
    if not (loss_deviation and norm_deviation):
        return []
    (new_loss, _), (new_norm, _) = _spreads(level)
    scale = max(new_norm / old_norm, 1.0)
    return [
        [new_loss + scale * (loss - old_loss), new_norm + scale * (norm - old_norm)]
        for loss, norm in history
    ]
