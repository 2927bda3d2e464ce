"""A pipeline's time budget."""

import logging
import math
from dataclasses import dataclass

from megadistill.config.pipelines import PipelineConfig
from megadistill.pipelines.workspace.directory import Workspace

log = logging.getLogger(__name__)

DELIVERY_S = 20.0
"""The time outside all phases: to start Python, and to write the model and the report."""
GRACE = 1.1
"""The multiple of the budget beyond which the work counts as late."""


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


def warn_of_budget(workspace: Workspace, needed_s: float, reliable_s: float) -> str | None:
    """Return the `budget_warning`, and log it unless an earlier estimate has brought one."""
    warning = budget_warning(workspace.config, needed_s, reliable_s)
    if warning and "minutes" not in workspace.warned:
        workspace.warned.add("minutes")
        log.warning("%s", warning)
    return warning


def budget_warning(config: PipelineConfig, needed_s: float, reliable_s: float) -> str | None:
    """Warn if the work needs `reliable_s` for a reliable model, or if `needed_s` is over budget."""
    if config.minutes is None:
        return None
    seconds = needed_s + DELIVERY_S
    found = f"--minutes {config.minutes:g} is too short"
    late = None
    if seconds > GRACE * 60 * config.minutes:
        plan = f"At its shortest with steps={config.steps}" if config.steps else "At its shortest"
        late = f"{plan}, the work is estimated to take {math.ceil(seconds / 60)} minutes."
    if not reliable_s:
        return late and f"{found} for this hardware. {late}"
    return (
        f"{found} for a reliable model. On this hardware, that needs --minutes "
        f"{math.ceil(reliable_s / 60)} or more. {late or ''}"
    ).rstrip()
