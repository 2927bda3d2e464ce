"""`megadistill recover`: read and diagnose the inputs, and then follow the path in `path.py`."""

from collections.abc import Generator
from dataclasses import replace

from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.hardware.machine import Machine, detect_hardware
from megadistill.recipes.pipeline.hardware.sites import current_machine, needs_plan
from megadistill.recipes.pipeline.head_start import NO_HEAD_START, HeadStart
from megadistill.recipes.pipeline.inputs.general_prompts import general_rows
from megadistill.recipes.pipeline.inputs.model_pair import fit_problem, with_prepared_models
from megadistill.recipes.pipeline.path import follow_path
from megadistill.recipes.pipeline.phases import abilities
from megadistill.recipes.pipeline.phases.probing import Probes
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.presets import Preset, recovery_preset
from megadistill.recipes.pipeline.report.texts import NOT_MERGED
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.setup.context import Context, assumed_context
from megadistill.recipes.pipeline.sizing.budget import unplanned_s
from megadistill.recipes.pipeline.sizing.resources import check_engine, check_feasibility
from megadistill.recipes.pipeline.stages.lengths import stored_lengths
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.recover import prompts
from megadistill.recipes.recover.adapter import with_adapter
from megadistill.recipes.recover.ranking import RecoveryRanking
from megadistill.recipes.scheduler.phases import Driver, Phase


def recover_program(
    workspace: Workspace, driver: Driver, head_start: HeadStart = NO_HEAD_START
) -> Generator[Phase, None, Findings]:
    """Yield the phases of a recovery, and return what it found."""
    base = workspace.config.base
    workspace = with_prepared_models(workspace)
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    machine = current_machine(
        workspace, config.specialist, lambda: detect_hardware(config, config.specialist)
    )
    problem = fit_problem(machine.student, machine.base)
    preset = head_start.remaining(recovery_preset(config, problem))
    context = yield from _read_inputs(config, workspace, machine, preset)
    context = yield from abilities.diagnose(config, context, unplanned_s(config))
    work = Work.planned(context, preset, driver)
    work.choices += abilities.prompt_choices(config, context.abilities)
    work.caveats += [] if context.probes_s else [abilities.unchecked_caveat(config)]
    if problem and work.plan.average_share is None:  # Otherwise, the average's stage reports it.
        work.warn(f"{NOT_MERGED} {problem}")
    yield from head_start.add_models(work)
    findings = yield from follow_path(work, RecoveryRanking)
    if config.adapter_rank is None:
        return findings
    return (yield from with_adapter(work, findings, base, head_start.fit_rows()))


def _read_inputs(
    config: RecoverConfig, workspace: Workspace, machine: Machine, preset: Preset
) -> Generator[Phase, None, Context]:
    """Check the machine, split the rows, and find out how long the models' answers are."""
    general = general_rows(workspace)
    check_engine(machine)
    if needs_plan(workspace):
        rows = prompts.split_rows(config, workspace, config.domain) if config.domain else None
        assumed = assumed_context(workspace, machine, general, rows)
        probes = Probes.budgeted(config, assumed).as_configured()
        check_feasibility(replace(assumed, probes_s=probes.seconds(1)), preset, probes.seconds(2))
    domain = yield from prompts.domain_rows(config, workspace, machine)
    lengths = stored_lengths(workspace)
    context = Context.of(workspace, machine, domain, general, lengths)
    return replace(context, reference_model=None if domain.has_answers else config.specialist)
