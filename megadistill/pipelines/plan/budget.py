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


def warn_of_overrun(workspace: Workspace, needed_s: float) -> str | None:
    """Return the `overrun_warning`, and log it unless an earlier estimate was too long as well."""
    warning = overrun_warning(workspace.config, needed_s)
    if warning and "minutes" not in workspace.warned:
        workspace.warned.add("minutes")
        log.warning("%s", warning)
    return warning


def overrun_warning(config: PipelineConfig, needed_s: float) -> str | None:
    """Return a warning if `needed_s` seconds of work would exceed the budget."""
    seconds = needed_s + DELIVERY_S
    if config.minutes is None or seconds <= GRACE * 60 * config.minutes:
        return None
    plan = f"At its shortest with steps={config.steps}" if config.steps else "At its shortest"
    return (
        f"--minutes {config.minutes:g} is too short. {plan}, the work is estimated to "
        f"take {math.ceil(seconds / 60)} minutes on this hardware."
    )
