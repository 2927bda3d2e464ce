"""A pipeline's time budget."""

import logging
import math
from dataclasses import dataclass

from megadistill.config.pipelines import PipelineConfig
from megadistill.recipes.pipeline.workspace.directory import Workspace

log = logging.getLogger(__name__)

DELIVERY_S = 20.0
"""The time outside all phases: to start Python, and to write the model and the report."""
GRACE = 1.1
"""The multiple of the budget beyond which the work counts as late."""
NEWS = 1.25
"""The factor by which an estimate must grow to be worth another warning."""


@dataclass(frozen=True, slots=True)
class PlannedBudget:
    """The budget for which the work was planned. A rerun may have a larger one."""

    minutes: float


def planned_minutes(workspace: Workspace) -> float:
    """Return the original budget, which the first call stores."""
    minutes = workspace.config.minutes
    assert minutes is not None
    first = workspace.decided("planned-budget", PlannedBudget, lambda: PlannedBudget(minutes))
    return first.minutes


def unplanned_s(config: PipelineConfig) -> float | None:
    """Return the duration to expect before there is a plan, which is unknown without a budget."""
    return None if config.minutes is None else 60 * config.minutes


def log_once(workspace: Workspace, key: str, warning: str | None, seconds: float) -> None:
    """Log a warning about an estimate, unless an earlier one has named about as many seconds."""
    if warning and seconds > NEWS * workspace.warned.get(key, 0.0):
        workspace.warned[key] = seconds
        log.warning("%s", warning)


def size_warning(minutes: float | None, reliable_s: float) -> str | None:
    """Return a warning if the budget has picked a smaller size than the default."""
    if not reliable_s:
        return None
    return (
        f"--minutes {minutes:g} is too short for a reliable model, which needs about --minutes "
        f"{math.ceil(reliable_s / 60)} and a new --output."
    )


def overrun_warning(config: PipelineConfig, needed_s: float) -> str | None:
    """Return a warning if `needed_s` seconds of work would exceed the budget."""
    seconds = needed_s + DELIVERY_S
    if config.minutes is None or seconds <= GRACE * 60 * config.minutes:
        return None
    plan = f"At its shortest with steps={config.steps}" if config.steps else "At its shortest"
    return (
        f"--minutes {config.minutes:g} will be exceeded. {plan}, the work is estimated to "
        f"take {math.ceil(seconds / 60)} minutes on this hardware."
    )
