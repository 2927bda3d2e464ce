"""`megadistill recover`: diagnose the inputs, find candidates by some method, and test the best.

Each choice is made from stored results, so running the program again repeats the choices and skips
the finished phases.
"""

import math
from collections.abc import Generator
from dataclasses import replace
from functools import partial
from typing import Any

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines.budget import Budget, TimedPlan, unplanned_s
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context, assumed_context, general_rows
from megadistill.pipelines.lengths import stored_lengths
from megadistill.pipelines.machine import detect_hardware
from megadistill.pipelines.preparation.model_pair import fit_problem, with_prepared_models
from megadistill.pipelines.recover import fit_plan, training_plan
from megadistill.pipelines.recover import fitting as recover_fitting
from megadistill.pipelines.recover import prompts as recover_inputs
from megadistill.pipelines.recover import training as recover_training
from megadistill.pipelines.recover.abilities import diagnose
from megadistill.pipelines.recover.adapter import NO_FIT, with_adapter
from megadistill.pipelines.recover.legacy_fitting import LegacyFittingRecovery
from megadistill.pipelines.recover.recovery import Recovery
from megadistill.pipelines.replanning import PLANS, current_machine, is_legacy_work, needs_plan
from megadistill.pipelines.report.findings import Findings
from megadistill.pipelines.report.texts import warn_if_too_short
from megadistill.pipelines.resources import check_resources, recovery_needs
from megadistill.pipelines.workspace import Workspace


def recover_program(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Findings]:
    """Yield the phases of a recovery, and return what it found."""
    base = workspace.config.base
    workspace = with_prepared_models(workspace)
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    context = yield from read_inputs(config, workspace)
    spare_s = partial(spare_for_probes_s, config, context, driver.spent_s())
    context = yield from diagnose(config, context, unplanned_s(config), spare_s)
    recovery = yield from _start_method(config, context, driver)
    yield from recovery.attempt(recovery.find_candidates())
    findings = yield from recovery.test()
    if config.adapter_rank is None:
        return findings
    if not isinstance(recovery, recover_fitting.FittingRecovery):
        return replace(findings, caveats=(*findings.caveats, NO_FIT))
    return (yield from with_adapter(recovery, findings, base))


def read_inputs(config: RecoverConfig, workspace: Workspace) -> Generator[Phase, None, Context]:
    """Check the machine, split the rows, and find out how long the models' answers are."""
    is_legacy = is_legacy_work(workspace)
    machine = current_machine(
        workspace, config.specialist, lambda: detect_hardware(config, config.specialist)
    )
    general = general_rows(workspace)
    if needs_plan(workspace):
        fits = _fits_first(config, workspace) and fit_problem(machine.student, machine.base) is None
        check_resources(machine, recovery_needs(workspace, machine, general, fits=fits))
    if config.minutes is not None and not any(map(workspace.has_decided, PLANS)):
        rows = (
            recover_inputs.split_rows(config, workspace, config.domain) if config.domain else None
        )
        warn_if_too_short(
            config, smallest_plan(config, assumed_context(workspace, machine, general, rows))
        )
    domain = yield from recover_inputs.domain_rows(config, workspace, machine)
    lengths = stored_lengths(workspace)
    return Context(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=ComparisonSizes.of(machine, domain, general, 1.0, lengths),
        lengths=lengths,
        is_legacy=is_legacy,
        reference_model=None if domain.has_answers else config.specialist,
    )


def smallest_plan(config: RecoverConfig, context: Context) -> TimedPlan:
    """Return the plan for a budget that is already used up."""
    if config.fits_first and fit_problem(context.machine.student, context.machine.base) is None:
        return fit_plan.make_plan(config, context, spent_s=math.inf)
    return training_plan.make_plan(config, context, spent_s=math.inf)


def spare_for_probes_s(config: RecoverConfig, context: Context, spent_s: float) -> float:
    """Return the time that probes may take. The prompts for what they find need as much again."""
    budget = Budget.of(config, spent_s)
    return math.inf if budget is None else budget.free_s(smallest_plan(config, context)) / 2


def _start_method(
    config: RecoverConfig, context: Context, driver: Driver
) -> Generator[Phase, None, Recovery[Any]]:
    """Plan the method that was asked for. If the models cannot be fitted, `auto` only trains."""
    if _fits_first(config, context.workspace):
        problem = fit_problem(context.machine.student, context.machine.base)
        if problem is None:
            method = LegacyFittingRecovery if context.is_legacy else recover_fitting.FittingRecovery
            fitting = method.planned(config, context, driver)
            if (problem := (yield from fitting.prepare())) is None:
                return fitting
        if config.method == "fit":
            raise ValueError(
                f"method: found 'fit', but the two models cannot be fitted. {problem} Check "
                "--base, or use --method auto with another --output, which then distills instead."
            )
    return recover_training.TrainingRecovery.planned(config, context, driver)


def _fits_first(config: RecoverConfig, workspace: Workspace) -> bool:
    if workspace.has_decided(recover_fitting.PLAN):
        return True
    if workspace.has_decided(recover_training.PLAN):  # In version 0.3, `auto` only trained.
        return False
    return config.fits_first
