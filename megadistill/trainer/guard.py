"""Skipping of optimizer steps whose loss or gradient norm spikes or is not finite."""

import logging
from collections.abc import Mapping
from statistics import median
from typing import Any

from megadistill.config.schema import ChecksConfig
from megadistill.megatron.training import require_finite

log = logging.getLogger(__name__)

WINDOW = 16
"""The number of a branch's recent steps that define a spike. Detection starts once it is full."""


class Guard:
    """The check that accepts or skips each optimizer step.

    Loss and gradient norm are equal on all ranks, so all ranks reach the same decision.
    """

    def __init__(self, config: ChecksConfig, state: Mapping[str, Any]) -> None:
        """Restore the result of an earlier `state()` call, which is empty for a new run."""
        self._config = config
        self._skipped: int = state.get("skipped", 0)
        self._seen: dict[str, list[list[float]]] = dict(state.get("seen", {}))

    def state(self) -> dict[str, Any]:
        """Return the JSON state that a resumed run needs. It is empty for most runs."""
        state = {"skipped": self._skipped, "seen": self._seen}
        return {name: value for name, value in state.items() if value}

    def accepts(self, branch: str, loss: float, grad_norm: float) -> bool:
        """Return whether to take the step.

        Raises `FloatingPointError` if more than `checks.max_skipped_steps` in a row would be
        skipped.
        """
        try:
            require_finite(loss, grad_norm)
            if self._config.max_spike is not None:
                self._check_for_spike(branch, loss, grad_norm)
        except FloatingPointError as error:
            if self._skipped >= self._config.max_skipped_steps:
                if self._skipped:
                    error.add_note(
                        f"The previous {self._skipped} step(s) were skipped, which is the limit "
                        "set by checks.max_skipped_steps."
                    )
                raise
            self._skipped += 1
            log.warning("Skipping this step. %s", error)
            return False
        self._skipped = 0
        return True

    def _check_for_spike(self, branch: str, loss: float, grad_norm: float) -> None:
        """Raise if a value is over `max_spike` median absolute deviations above its median."""
        assert self._config.max_spike is not None
        history = self._seen.get(branch, [])
        names = ("loss", "gradient norm before clipping")
        for name, value, recent in zip(
            names, (loss, grad_norm), zip(*history, strict=True), strict=False
        ):
            center = median(recent)
            deviation = median(abs(earlier - center) for earlier in recent)
            if len(history) == WINDOW and value > center + self._config.max_spike * deviation:
                raise FloatingPointError(
                    f"The {name} is {value:.4g}, but recent steps of branch {branch} had "
                    f"{center:.4g} +- {deviation:.2g}. This spike exceeds checks.max_spike = "
                    f"{self._config.max_spike:g} deviations, so the weights were not updated."
                )
        self._seen[branch] = [*history, [loss, grad_norm]][-WINDOW:]
