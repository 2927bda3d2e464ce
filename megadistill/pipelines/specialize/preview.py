"""`specialize --dry-run`: the plan, with its modeled time, memory and disk space."""

import tempfile
from collections.abc import Iterator
from dataclasses import replace

from megadistill.config.pipelines import SpecializeConfig
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context, general_rows
from megadistill.pipelines.lengths import assumed_lengths
from megadistill.pipelines.machine import Machine, detect_hardware
from megadistill.pipelines.metric_doubts import ADVICE, blindness
from megadistill.pipelines.mixed.scope import teaches_tasks
from megadistill.pipelines.preview import (
    assumption_lines,
    measurement_line,
    row_lines,
    size_lines,
    time_lines,
)
from megadistill.pipelines.report.texts import overrun
from megadistill.pipelines.resources import (
    check_engine,
    disk_problem,
    memory_problem,
    specialization_needs,
)
from megadistill.pipelines.specialize.pipeline import answered_rows
from megadistill.pipelines.specialize.plan import SpecializationPlan, make_plan
from megadistill.pipelines.specialize.refining import RewriterChoice, choose_rewriter
from megadistill.pipelines.specialize.texts import plan_caveats
from megadistill.pipelines.workspace import Workspace


def describe_specialization(config: SpecializeConfig) -> list[str]:
    """Return the lines of the plan. Nothing is run, and the output directory is not touched.

    Raises `ValueError` if the specialization cannot run on this hardware.
    """
    root = config.root
    with tempfile.TemporaryDirectory() as folder:
        config = config.model_copy(update={"output": folder})
        context = _context(config)
        machine = context.machine
        needs = specialization_needs(context)
        if problem := memory_problem(machine, needs):
            raise ValueError(problem)
        parameters = machine.base.num_parameters
        rewriter = choose_rewriter(config, context.metric, parameters, dry_run=True)
        plan = make_plan(config, context, rewriter)
        context = replace(context, sizes=plan.sizes)
        blind = blindness(context.domain)
        warnings = (
            blind and f"{blind} {ADVICE}",
            *plan_caveats(config, context, plan),
            overrun(config, plan, 0.0),
            disk_problem(root, needs),
        )
        largest = max(plan.layouts.values(), key=lambda layout: layout.trainer_bytes)
        return [
            *assumption_lines(context, "specialization"),
            *_work_lines(context, plan, rewriter),
            measurement_line(config, plan.sizes),
            *row_lines(config, context.domain),
            *time_lines(plan.seconds),
            *size_lines(machine, needs, largest),
            *(f"\nWarning: {warning}" for warning in warnings if warning),
        ]


def _context(config: SpecializeConfig) -> Context:
    workspace = Workspace(config)
    domain = answered_rows(config, workspace.data)
    machine = Machine.of(config, config.base, detect_hardware(config, config.base))
    check_engine(machine)
    general = general_rows(workspace)
    lengths = assumed_lengths(workspace, machine, domain)
    return Context(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=ComparisonSizes.of(machine, domain, general, 1.0, lengths),
        lengths=lengths,
    )


def _work_lines(
    context: Context, plan: SpecializationPlan, rewriter: RewriterChoice
) -> Iterator[str]:
    """Describe each run, the fit, the refinement and mixed use."""
    rows = context.domain.train.count - context.domain.num_unanswered
    for method, layout in plan.layouts.items():
        size = plan.size(method)
        weights = "LoRA adapters" if layout.has_adapters else "all weights"
        epochs = size.steps * size.batch_size / rows
        length = f"{size.steps:,} steps of {size.batch_size} rows ({epochs:.2f} epochs)"
        yield f"{method.upper()} trains {weights} for {length}."
    if plan.fit_rounds:
        yield f"The SFT model and the base model are fitted in {plan.fit_rounds} round(s)."
    if plan.refined_rows:
        yield f"{rewriter.path} rewrites {plan.refined_rows:,} answers for RAFT."
    elif "raft" in plan.layouts:
        yield f"The answers are not refined. {rewriter.reason}"
    if teaches_tasks(context):
        yield "Mixed use is taught, so that the model can use the answers in ordinary tasks."
