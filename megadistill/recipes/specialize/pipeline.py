"""`megadistill specialize`: read the inputs, and then follow the path in `path.py`."""

from collections.abc import Generator
from pathlib import Path

from megadistill.config.pipelines import SpecializeConfig
from megadistill.launch.runtime.processes import say
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.hardware.machine import detect_hardware
from megadistill.recipes.pipeline.hardware.sites import current_machine, needs_plan
from megadistill.recipes.pipeline.head_start import NO_HEAD_START, HeadStart
from megadistill.recipes.pipeline.inputs.domain import Domain, prepare_domain
from megadistill.recipes.pipeline.inputs.domain_sources import name_of
from megadistill.recipes.pipeline.inputs.general_prompts import general_rows
from megadistill.recipes.pipeline.inputs.prompting import Prompting
from megadistill.recipes.pipeline.mixture.scoping import check_scope
from megadistill.recipes.pipeline.path import follow_path
from megadistill.recipes.pipeline.phases.plain_run import refinement_of
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.plain_runs.refining import RewriterChoice, choose_rewriter
from megadistill.recipes.pipeline.presets import specialization_preset
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.scores.metric_checks import warn_if_blind
from megadistill.recipes.pipeline.setup.context import Context, assumed_context
from megadistill.recipes.pipeline.sizing.budget import unplanned_s
from megadistill.recipes.pipeline.sizing.resources import check_engine, check_feasibility
from megadistill.recipes.pipeline.stages.lengths import sample_lengths
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Driver, Phase
from megadistill.recipes.specialize.ranking import SpecializationRanking
from megadistill.recipes.specialize.texts import plan_caveats


def specialize_program(
    workspace: Workspace, driver: Driver, head_start: HeadStart = NO_HEAD_START
) -> Generator[Phase, None, Findings]:
    """Yield the phases of a specialization, and return what it found."""
    config = workspace.config
    assert isinstance(config, SpecializeConfig)
    domain = workspace.decided("domain", Domain, lambda: answered_rows(config, workspace.data))
    warn_if_blind(domain)
    general = general_rows(workspace)
    machine = current_machine(workspace, config.base, lambda: detect_hardware(config, config.base))
    context = assumed_context(workspace, machine, general, domain)
    check_scope(context)
    parameters = machine.base.num_parameters
    rewriter = workspace.decided(
        "rewriter", RewriterChoice, lambda: choose_rewriter(config, context.metric, parameters)
    )
    if rewriter.path is None and config.asks_for_raft:
        say(f"The answers are not refined. {rewriter.reason}")
    preset = head_start.remaining(specialization_preset(config, rewriter.path))
    check_engine(machine)
    if needs_plan(workspace):
        check_feasibility(context, preset)
    lengths = yield from sample_lengths(workspace, machine, domain, general, unplanned_s(config))
    work = Work.planned(Context.of(workspace, machine, domain, general, lengths), preset, driver)
    refinement_of(work)  # A missing model is reported before anything is measured.
    for caveat in plan_caveats(work.context, work.plan):
        work.warn(caveat)
    yield from head_start.add_models(work)
    return (yield from follow_path(work, SpecializationRanking))


def with_system_prompt(config: SpecializeConfig) -> SpecializeConfig:
    """Give `system_prompt` to the domain rows that have none."""
    domain = Prompting(system_prompt=config.system_prompt).domain(config.domain)
    return config.model_copy(update={"domain": domain})


def answered_rows(config: SpecializeConfig, directory: Path) -> Domain:
    """Split the user's rows. Raises `ValueError` if too few of them have an answer."""
    tokenizer = load_tokenizer(config.base)
    domain = prepare_domain(
        config.domain,
        tokenizer,
        directory,
        enable_thinking=config.enable_thinking,
        is_source_seen=False,
    )
    if not domain.has_answers or domain.num_unanswered == domain.train.count:
        raise ValueError(
            f"--data: {domain.num_unanswered:,} of the {domain.train.count:,} training rows of "
            f"{name_of(config.domain.source)} have no answer, and `specialize` trains on answers. "
            "If a field holds them, add domain.source.answer=FIELD to the command."
        )
    return domain
