"""`megadistill recover`: diagnose the inputs, find candidates by some method, and test the best.

Each choice is made from stored results, so running the program again repeats the choices and skips
the finished phases.
"""

from collections.abc import Generator

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines.comparison import Comparison, ComparisonSizes
from megadistill.pipelines.lengths import stored_lengths
from megadistill.pipelines.machine import probe
from megadistill.pipelines.preparation.model_pair import fit_problem, with_comparable_models
from megadistill.pipelines.recover import fitting as recover_fitting
from megadistill.pipelines.recover import prompts as recover_inputs
from megadistill.pipelines.recover import training as recover_training
from megadistill.pipelines.recover.abilities import diagnose
from megadistill.pipelines.replanning import current_machine, needs_plan
from megadistill.pipelines.report.findings import Findings
from megadistill.pipelines.resources import check_resources, recovery_needs
from megadistill.pipelines.workspace import Workspace


def recover_program(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Findings]:
    """Yield the phases of a recovery, and return what it found."""
    workspace = with_comparable_models(workspace)
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    comparison = yield from read_inputs(config, workspace)
    comparison = yield from diagnose(config, comparison, recover_inputs.unplanned_s(config))
    if _fits_first(config, workspace):
        problem = fit_problem(comparison.machine.student, comparison.machine.base)
        if problem is None:
            fitting = recover_fitting.FittingRecovery.planned(config, comparison, driver)
            if (problem := (yield from fitting.prepare())) is None:
                criteria = yield from fitting.find_candidates()
                return (yield from fitting.test(criteria))
        if config.method == "fit":
            raise ValueError(
                f"method: found 'fit', but the two models cannot be fitted. {problem} Check "
                "--base, or use --method auto with another --output, which then distills instead."
            )
    training = recover_training.TrainingRecovery.planned(config, comparison, driver)
    criteria = yield from training.find_candidates()
    return (yield from training.test(criteria))


def read_inputs(config: RecoverConfig, workspace: Workspace) -> Generator[Phase, None, Comparison]:
    """Check the machine, split the rows, and find out how long the models' answers are."""
    machine = current_machine(
        workspace, config.specialist, lambda: probe(config, config.specialist)
    )
    general = recover_inputs.general_rows(workspace)
    if needs_plan(workspace):
        fits = _fits_first(config, workspace) and fit_problem(machine.student, machine.base) is None
        check_resources(machine, recovery_needs(workspace, machine, general, fits=fits))
    domain = yield from recover_inputs.domain_rows(config, workspace, machine)
    lengths = stored_lengths(workspace)
    return Comparison(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=ComparisonSizes.of(machine, domain, general, 1.0, lengths),
        lengths=lengths,
        reference_model=None if domain.has_answers else config.specialist,
    )


def _fits_first(config: RecoverConfig, workspace: Workspace) -> bool:
    if workspace.has_decided(recover_fitting.PLAN):
        return True
    if workspace.has_decided(recover_training.PLAN):  # In version 0.3, `auto` only trained.
        return False
    return config.fits_first
