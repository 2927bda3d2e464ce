"""Leaves out optimizer steps that would do harm, and gives up when they do not end."""

import logging
from collections.abc import Mapping
from statistics import median
from typing import Any

from megadistill.config.schema import ChecksConfig
from megadistill.megatron.training import require_finite

log = logging.getLogger(__name__)

WINDOW = 16
"""Steps of a branch by which the next is judged; before that many no step is a spike."""


class Guard:
    """Judges every step by loss and gradient norm, which are equal on every rank, as its answers are."""

    def __init__(self, config: ChecksConfig, state: Mapping[str, Any]) -> None:
        """`state` (any: JSON) is what `state` returned before the run was interrupted, or empty."""
        self._config = config
        self._skipped: int = state.get("skipped", 0)
        self._seen: dict[str, list[list[float]]] = dict(state.get("seen", {}))

    def state(self) -> dict[str, Any]:
        """What the next attempt at the run must know (any: JSON); nothing for most runs."""
        found = {"skipped": self._skipped, "seen": self._seen}
        return {name: value for name, value in found.items() if value}

    def accepts(self, branch: str, loss: float, grad_norm: float) -> bool:
        """Whether to take the step; raises `FloatingPointError` after too many that were left out."""
        try:
            require_finite(loss, grad_norm)
            if self._config.max_spike is not None:
                self._require_usual(branch, loss, grad_norm)
        except FloatingPointError as error:
            if self._skipped >= self._config.max_skipped_steps:
                if self._skipped:
                    error.add_note(
                        f"{self._skipped} steps before it were left out, as many as checks.max_skipped_steps allows"
                    )
                raise
            self._skipped += 1
            log.warning("left out: %s", error)
            return False
        self._skipped = 0
        return True

    def _require_usual(self, branch: str, loss: float, grad_norm: float) -> None:
        """Neither number may lie much further above the median than its predecessors lie around it."""
        assert self._config.max_spike is not None
        seen = self._seen.get(branch, [])
        names = ("loss", "gradient norm before clipping")
        for name, number, before in zip(
            names, (loss, grad_norm), zip(*seen, strict=True), strict=False
        ):
            middle = median(before)
            spread = median(abs(one - middle) for one in before)
            if len(seen) == WINDOW and number > middle + self._config.max_spike * spread:
                raise FloatingPointError(
                    f"the step's {name} is {number:.4g}, but that of branch {branch} was "
                    f"{middle:.4g} +- {spread:.2g}: more than checks.max_spike = "
                    f"{self._config.max_spike:g} times as far off; no weight was changed"
                )
        self._seen[branch] = [*seen, [loss, grad_norm]][-WINDOW:]
