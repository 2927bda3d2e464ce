"""`specialize --dry-run`: the plan, with its modeled time, memory and disk space."""

import tempfile
from collections.abc import Iterator
from dataclasses import replace

from megadistill.config.pipelines import SpecializeConfig
from megadistill.recipes.pipeline.hardware.machine import Machine, detect_hardware
from megadistill.recipes.pipeline.inputs.general_prompts import general_rows
from megadistill.recipes.pipeline.mixture.scoping import scope_of
from megadistill.recipes.pipeline.plain_runs.refining import RewriterChoice, choose_rewriter
from megadistill.recipes.pipeline.plain_runs.settings import answered_count
from megadistill.recipes.pipeline.presets import specialization_preset
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.pipeline.sizing.planner import make_plan
from megadistill.recipes.pipeline.sizing.preview import (
    assumption_lines,
    cost_lines,
    row_lines,
    work_lines,
)
from megadistill.recipes.pipeline.sizing.resources import check_engine
from megadistill.recipes.pipeline.stages.lengths import assumed_lengths
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.specialize.pipeline import answered_rows
from megadistill.recipes.specialize.texts import examples_seen, plan_caveats


def describe_specialization(config: SpecializeConfig) -> list[str]:
    """Return the lines of the plan. Nothing is run, and the output directory is not touched.

    Raises `ValueError` if the specialization cannot run on this hardware.
    """
    root = config.root
    with tempfile.TemporaryDirectory() as folder:
        config = config.model_copy(update={"output": folder})
        context = _context(config)
        scope_of(context)  # The plan needs room for any persona.
        parameters = context.machine.base.num_parameters
        rewriter = choose_rewriter(config, context.metric, parameters)
        preset = specialization_preset(config, rewriter.path)
        plan = make_plan(context, preset)
        context = replace(context, sizes=plan.sizes)
        return [
            *assumption_lines(context, "specialization"),
            *work_lines(context, preset, plan),
            *_domain_lines(config, context, plan, rewriter),
            *row_lines(config, context.domain),
            *cost_lines(context, plan, plan.seconds, root),
            *(f"\nWarning: {warning}" for warning in plan_caveats(context, plan)),
        ]


def _context(config: SpecializeConfig) -> Context:
    workspace = Workspace(config)
    domain = answered_rows(config, workspace.data)
    machine = Machine.of(config, config.base, detect_hardware(config, config.base))
    check_engine(machine)
    general = general_rows(workspace)
    lengths = assumed_lengths(workspace, machine, domain)
    return Context.of(workspace, machine, domain, general, lengths)


def _domain_lines(
    config: SpecializeConfig, context: Context, plan: Plan, rewriter: RewriterChoice
) -> Iterator[str]:
    """Say how often the domain rows are seen, and whether they are refined."""
    seen = examples_seen(context, plan)
    yield f"Training sees {seen:,} domain rows ({seen / answered_count(context):.2f} epochs)."
    if plan.refined_rows:
        yield f"{rewriter.path} rewrites {plan.refined_rows:,} answers for RAFT."
        if config.fuser is not None:
            models = (config.fuser, *config.judges)
            fuser, *judges = (one if isinstance(one, str) else one.model for one in models)
            yield f"They are then fused by {fuser}, and scored by {', '.join(judges) or fuser}."
    elif config.asks_for_raft:
        yield f"The answers are not refined. {rewriter.reason}"
