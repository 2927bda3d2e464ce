"""`recover --dry-run`: the plan of a recovery, with its modeled time, memory and disk space."""

import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.models.computation import computation_problem
from megadistill.recipes.pipeline.hardware.machine import Machine, detect_hardware
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.inputs.general_prompts import general_rows
from megadistill.recipes.pipeline.inputs.model_pair import fit_problem
from megadistill.recipes.pipeline.inputs.tokenizer_checks import tokenizer_notes
from megadistill.recipes.pipeline.mixture.ability_files import write_ability_rows
from megadistill.recipes.pipeline.mixture.composition import MIXED
from megadistill.recipes.pipeline.mixture.scoping import scope_of
from megadistill.recipes.pipeline.phases.abilities import prompted, titles
from megadistill.recipes.pipeline.phases.probing import Probes
from megadistill.recipes.pipeline.presets import recovery_preset
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.pipeline.sizing.planner import make_plan
from megadistill.recipes.pipeline.sizing.preview import (
    DIAGNOSE,
    assumption_lines,
    cost_lines,
    row_lines,
    work_lines,
)
from megadistill.recipes.pipeline.sizing.resources import check_engine
from megadistill.recipes.pipeline.stages.lengths import assumed_lengths
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.recover.adapter import adapter_s
from megadistill.recipes.recover.prompts import split_rows

SAMPLE_ROWS = 16
"""The prompts per ability from which their lengths are estimated."""


def describe_recovery(config: RecoverConfig) -> list[str]:
    """Return the lines of the plan. Nothing is run, and the output directory is not touched.

    Raises `ValueError` if the recovery cannot run on this hardware.
    """
    if config.domain is None:
        raise ValueError("--domain: missing, but --dry-run needs the lengths of its rows")
    with tempfile.TemporaryDirectory() as folder:
        root = config.root
        config = config.model_copy(update={"output": folder})
        context = _context(config)
        scope_of(context)  # The plan needs room for any persona.
        probes = Probes.budgeted(config, context).as_configured()
        context = _with_abilities(probes)
        obstacle = fit_problem(context.machine.student, context.machine.base)
        obstacle = obstacle or computation_problem(config.specialist, config.base)
        preset = recovery_preset(config, obstacle)
        plan = make_plan(context, preset, probes.seconds(2))
        seconds = {DIAGNOSE: probes.seconds(2), **plan.seconds}
        if config.adapter_rank is not None:
            seconds["adapter"] = sum(adapter_s(context, plan))
        return [
            *_model_lines(config, obstacle if config.fits_first else None),
            *assumption_lines(context, "recovery"),
            *_ability_lines(probes, context),
            *work_lines(context, preset, plan),
            *_mixed_use_lines(config, context, plan),
            *row_lines(config, context.domain),
            *cost_lines(context, plan, seconds, root),
        ]


def _model_lines(config: RecoverConfig, obstacle: str | None) -> Iterator[str]:
    with suppress(ValueError):  # A dry run does not need the weights.
        yield from tokenizer_notes(config)
    if obstacle:
        yield f"The two models cannot be fitted, so this plan only distills. {obstacle}"


def _context(config: RecoverConfig) -> Context:
    assert config.domain is not None
    workspace = Workspace(config)
    machine = Machine.of(config, config.specialist, detect_hardware(config, config.specialist))
    check_engine(machine)
    general = general_rows(workspace)
    domain = split_rows(config, workspace, config.domain)
    if not domain.has_answers:  # Assume answers as long as the prompts, unless those are long.
        prompts = domain.prompt_tokens
        usual = TokenCounts.of([machine.defaults.response_tokens], [])
        is_long = prompts.p95 > machine.defaults.max_answer_tokens
        domain = replace(domain, answer_tokens=usual if is_long else prompts)
    lengths = assumed_lengths(workspace, machine, domain)
    context = Context.of(workspace, machine, domain, general, lengths)
    return replace(context, reference_model=None if domain.has_answers else config.specialist)


def _with_abilities(probes: Probes) -> Context:
    """Add the prompts of the named abilities, or else of all that may turn out to be lost."""
    context = probes.context
    names = prompted(probes.config, None)
    if probes.items and probes.config.abilities is None:
        thinks = context.lengths.usual_thought > 0
        names = [name for name, one in ABILITIES.items() if thinks or not one.needs_thinking]
        names = [name for name in names if name not in probes.config.unprobed]
    rows = write_ability_rows(context.workspace, context.machine, names, SAMPLE_ROWS)
    return replace(context, abilities=rows, probes_s=probes.seconds(1))


def _ability_lines(probes: Probes, context: Context) -> Iterator[str]:
    if not probes.items:
        reason = "`probes` is 0" if probes.config.probes == 0 else "the budget is too short"
        yield f"Abilities are not checked, because {reason}."
    elif probes.config.abilities is None:
        yield f"Each ability is probed with {probes.items} items, and is assumed to be lost."
    else:
        yield f"Each ability is probed with {probes.items} items."
    if probes.config.abilities:
        yield f"Prompts are added for: {titles(context.abilities) or 'none'}."


def _mixed_use_lines(config: RecoverConfig, context: Context, plan: Plan) -> Iterator[str]:
    """Note that mixed use is not taught, if `mixed_use` is set or the rows are facts."""
    is_taught = plan.mixture is not None and MIXED in plan.mixture.hinted
    if not is_taught and (config.mixed_use is not None or context.domain.knowledge is not None):
        is_open = config.mixed_use is None and bool(plan.runs)
        yield "Mixed use is not taught." + " To teach it, add --mixed-use." * is_open
