"""The state that a planned pipeline carries from phase to phase."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

from megadistill.launch.workflow.phase_records import duration
from megadistill.recipes.pipeline.choosing.candidates import Model
from megadistill.recipes.pipeline.hardware.sites import site_caveats
from megadistill.recipes.pipeline.mixture.files import SampledMixture
from megadistill.recipes.pipeline.mixture.scoping import scope_warnings
from megadistill.recipes.pipeline.mixture.stage import MixtureStage
from megadistill.recipes.pipeline.presets import Preset
from megadistill.recipes.pipeline.scores.findings import Choice
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.budget import (
    log_once,
    overrun_warning,
    planned_minutes,
    size_warning,
)
from megadistill.recipes.pipeline.sizing.durations import with_durations
from megadistill.recipes.pipeline.sizing.long_rows import length_warnings
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.pipeline.sizing.planner import current_plan
from megadistill.recipes.pipeline.sizing.resources import check_resources, needs_of
from megadistill.recipes.pipeline.sizing.timeline import Timeline
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Driver, StageFailedError

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class Work:
    """A planned pipeline, the models that it has made, and the notes for its report."""

    context: Context
    preset: Preset
    plan: Plan
    timeline: Timeline
    models: dict[str, Model] = field(default_factory=dict)
    """The candidates by name. Further work starts from the last one."""
    fallbacks: dict[str, Model] = field(default_factory=dict)
    """Intermediate models, which are measured only if no candidate qualifies."""
    choices: list[Choice] = field(default_factory=list)
    caveats: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    """The errors of the optional phases that failed."""
    warnings: list[str] = field(default_factory=list)
    is_late: bool = False
    """Whether the report says that the work has exceeded its budget."""

    @classmethod
    def planned(cls, context: Context, preset: Preset, driver: Driver) -> Self:
        """Plan the work, unless a plan for this hardware is stored."""
        workspace = context.workspace
        spent_s = driver.spent_s()
        config = workspace.config
        plan = current_plan(context, preset, spent_s)
        if preset.run is None and not preset.plain and (plan.runs or plan.left_out):
            plan = _without_training(plan, context, preset)
        work = cls(
            context=replace(context, sizes=plan.sizes),
            preset=preset,
            plan=plan,
            timeline=Timeline(driver, plan, config.minutes),
            caveats=[*scope_warnings(context), *context.caveats, *site_caveats(workspace)],
        )
        if config.minutes is not None and (first := planned_minutes(workspace)) < config.minutes:
            work.caveats.append(
                f"The work was planned for --minutes {first:g}. The added minutes went to "
                "training, on the same rows. A new --output would plan for the whole budget."
            )
        if plan.reliable_s and (
            warning := size_warning(planned_minutes(workspace), plan.reliable_s)
        ):
            log_once(workspace, "size", warning, plan.reliable_s)
            work.warnings.append(warning)
        for name in plan.left_out:
            work.warn(f"The run `{name}` is left out. {plan.memory_problem}")
        for warning in length_warnings(work.context):
            work.warn(warning)
        work.warn_if_late(plan.budgeted_s)
        if config.minutes is not None and plan.extra_s:
            work.warn(f"ifeval={config.ifeval} adds about {duration(plan.extra_s)} to the budget.")
        return work

    @property
    def workspace(self) -> Workspace:
        return self.context.workspace

    @property
    def latest(self) -> Model | None:
        return next(reversed(self.models.values()), None)

    @cached_property
    def mixture(self) -> SampledMixture:
        assert self.plan.mixture is not None
        return SampledMixture(MixtureStage(self.context, self.plan.mixture))

    def warn(self, text: str) -> None:
        """Show a warning now, and in the report."""
        log.warning("%s", text)
        self.caveats.append(text)

    def warn_if_late(self, remaining_s: float) -> None:
        """Warn if `remaining_s` more seconds of work would exceed the budget."""
        needed_s = self.timeline.driver.spent_s() + remaining_s
        warning = overrun_warning(self.workspace.config, needed_s)
        log_once(self.workspace, "overrun", warning, needed_s)
        if warning and not self.is_late:
            self.is_late = True
            self.caveats.append(warning)

    @contextmanager
    def continuing_after_failure(self) -> Iterator[None]:
        """Record the failure of a phase that may fail, and skip the rest of the block."""
        try:
            yield
        except StageFailedError as error:
            self.failures.append(str(error))


def _without_training(old: Plan, context: Context, preset: Preset) -> Plan:
    """Drop the runs after a switch to `--method fit`.

    Raises `ValueError` if that adds a fit for which there is too little memory.
    """
    plan = with_durations(replace(old, runs={}, left_out=(), start=preset.start), context, preset)
    if plan.start != old.start:
        check_resources(context.machine, needs_of(context, plan))
    return plan


@contextmanager
def errors_as_stage_failure(name: str) -> Iterator[None]:
    """Turn an error in the block into a `StageFailedError`, which the pipeline can survive."""
    try:
        yield
    except StageFailedError:
        raise
    except (ValueError, OSError) as error:
        raise StageFailedError(f"stage {name} failed: {error}") from error
