"""`recover --dry-run`: the plan of a recovery, with its modeled time, memory and disk space."""

import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from megadistill.config.pipelines import RecoverConfig
from megadistill.convert.computation import computation_problem
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.abilities import ABILITIES
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context, general_rows
from megadistill.pipelines.fits import size_factor
from megadistill.pipelines.lengths import assumed_lengths
from megadistill.pipelines.machine import Machine, TrainingLayout, detect_hardware
from megadistill.pipelines.metric_doubts import ADVICE, blindness
from megadistill.pipelines.mixed.scope import teaches_tasks
from megadistill.pipelines.preparation.domain import FEW_ROWS, prepare_domain
from megadistill.pipelines.preparation.model_pair import fit_problem
from megadistill.pipelines.preparation.tokenizer_checks import tokenizer_notes
from megadistill.pipelines.preview import (
    assumption_lines,
    measurement_line,
    row_lines,
    size_lines,
    time_lines,
)
from megadistill.pipelines.recover import fit_plan as recover_fit_plan
from megadistill.pipelines.recover import training_plan as recover_plan
from megadistill.pipelines.recover.abilities import prompted, titles
from megadistill.pipelines.recover.ability_files import write_ability_rows
from megadistill.pipelines.recover.adapter import adapter_s
from megadistill.pipelines.recover.pipeline import spare_for_probes_s
from megadistill.pipelines.recover.probing import Probes
from megadistill.pipelines.report.texts import overrun
from megadistill.pipelines.resources import (
    check_engine,
    disk_problem,
    fitting_needs,
    memory_problem,
    training_needs,
)
from megadistill.pipelines.workspace import Workspace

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
        probes = Probes.budgeted(
            config, context, spare_for_probes_s(config, context, 0.0)
        ).as_configured()
        context = _with_abilities(probes)
        diagnosis_s = probes.seconds(2)
        rows = list(row_lines(config, context.domain))
        blind = blindness(context.domain)
        machine = context.machine
        layout: TrainingLayout | None
        obstacle = _fit_obstacle(config, machine) if config.fits_first else None
        if config.fits_first and obstacle is None:
            plan = recover_fit_plan.make_plan(config, context, diagnosis_s)
            layout = (plan.layout if plan.steps else None) or plan.short_layout
            tokens = round(plan.tokens * size_factor(context.abilities))
            needs = fitting_needs(machine, plan.layouts, tokens)
            seconds = dict(plan.seconds)
            if config.adapter_rank is not None:
                seconds["adapter"] = adapter_s(
                    recover_fit_plan.fits_of(config, context, plan), plan.sizes
                )
            sizes = plan.sizes
            too_short = overrun(config, plan, diagnosis_s)
            choice = _training(config, layout or plan.layout, has_time=layout is not None)
            prompts = plan.prompts
        else:
            training = recover_plan.make_plan(config, context, diagnosis_s)
            layout = training.layout
            needs = training_needs(machine, training)
            seconds = training.seconds
            sizes = training.sizes
            too_short = overrun(config, training, diagnosis_s)
            choice = _training(config, layout, has_time=True)
            prompts = training.prompts
    if problem := memory_problem(machine, needs):
        raise ValueError(problem)
    warnings = filter(None, (blind and f"{blind} {ADVICE}", too_short, disk_problem(root, needs)))
    return [
        *_model_lines(config, obstacle),
        *assumption_lines(context, "recovery"),
        *_ability_lines(probes, context),
        choice,
        *([f"The base model writes {prompts:,} general prompts."] if prompts else []),
        *_mixed_use_lines(config, context, obstacle),
        measurement_line(config, sizes),
        *rows,
        *time_lines({"diagnose": diagnosis_s, **seconds}),
        *size_lines(machine, needs, layout),
        *(f"\nWarning: {warning}" for warning in warnings),
    ]


def _fit_obstacle(config: RecoverConfig, machine: Machine) -> str | None:
    """Return a reason against a fit. Raises `ValueError` if no other method is allowed."""
    problem = fit_problem(machine.student, machine.base)
    problem = problem or computation_problem(config.specialist, config.base)
    if problem and config.method == "fit":
        raise ValueError(f"method: found 'fit', but the two models cannot be fitted. {problem}")
    return problem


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
    domain = prepare_domain(
        config.domain,
        load_tokenizer(config.specialist),
        workspace.data,
        enable_thinking=config.enable_thinking,
        wanted_rows=FEW_ROWS,
    )
    if not domain.has_answers:  # Assume answers as long as the prompts.
        domain = replace(domain, answer_tokens=domain.prompt_tokens)
    lengths = assumed_lengths(workspace, machine, domain)
    sizes = ComparisonSizes.of(machine, domain, general, 1.0, lengths)
    return Context(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=sizes,
        reference_model=None if domain.has_answers else config.specialist,
        lengths=lengths,
    )


def _with_abilities(probes: Probes) -> Context:
    """Add the prompts of the named abilities, or else of all that may turn out to be lost."""
    context = probes.context
    names = prompted(probes.config, None)
    if probes.items and probes.config.abilities is None:
        thinks = context.lengths.usual_thought > 0
        names = [name for name, one in ABILITIES.items() if thinks or not one.needs_thinking]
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


def _training(config: RecoverConfig, layout: TrainingLayout | None, *, has_time: bool) -> str:
    if config.method == "fit":
        return "Nothing is trained, because the method is `fit`."
    if layout is None or not has_time:
        return f"Nothing is trained, for lack of {'memory' if layout is None else 'time'}."
    return f"Training changes {'LoRA adapters' if layout.has_adapters else 'all weights'}."


def _mixed_use_lines(
    config: RecoverConfig, context: Context, obstacle: str | None
) -> Iterator[str]:
    """Say whether mixed use is taught, if it was asked for or the rows are facts."""
    if obstacle is None and teaches_tasks(context):
        yield "Mixed use is taught, so that the model can use the answers in ordinary tasks."
    elif config.mixed_use is not None or context.domain.knowledge is not None:
        is_open = config.mixed_use is None and config.fits_first and config.method != "fit"
        advice = " To teach it, add --mixed-use." if is_open and obstacle is None else ""
        yield f"Mixed use is not taught.{advice}"
