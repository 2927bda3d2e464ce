"""The lines that the dry runs of `recover` and `specialize` have in common."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.evaluate.matching import metric_title
from megadistill.recipes.pipeline.hardware.machine import Machine, TrainingLayout, gpu_of
from megadistill.recipes.pipeline.hardware.sites import site_of
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.mixture.composition import MIXED, Composition
from megadistill.recipes.pipeline.mixture.scoping import scope_warnings
from megadistill.recipes.pipeline.mixture.sizes import contexts_per_step, row_lengths
from megadistill.recipes.pipeline.presets import Preset
from megadistill.recipes.pipeline.scores.metric_checks import ADVICE, blind_spot_warning
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.budget import overrun_warning, size_warning
from megadistill.recipes.pipeline.sizing.long_rows import check_lengths, length_warnings
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.pipeline.sizing.resources import (
    Needs,
    disk_problem,
    memory_problem,
    needs_of,
)
from megadistill.trainer.planning.estimate import GIB

DIAGNOSE = "diagnose"
WIDTH = 38
"""The width of the column of labels."""
EXCERPT = 200
"""The characters that are shown of each end of a long message."""


def assumption_lines(context: Context, work: str) -> Iterator[str]:
    """Say what is planned on which hardware, and what the plan assumes."""
    machine = context.machine
    config = machine.config
    billions = machine.student.num_parameters / 1e9
    yield f"A {work} of {billions:.2f}B parameters on {site_of(config)}. All figures are modeled."
    yield "The weight files and the number of GPUs are checked only when it starts."
    if machine.on_gpu and (assumption := gpu_of(config).assumption):
        yield assumption
    if config.fp8:
        yield f"Training runs in {machine.run_precision}, whose speed is not modeled."
    if config.wandb != "off":
        yield f"Training logs to Weights & Biases in the mode `{config.wandb}`."
    if mean := context.lengths.domain.mean:
        room = context.sizes.domain_thought_tokens
        yield f"Thoughts get room for {room:,} tokens, and are assumed to have {mean:,.0f}."
    else:
        yield "The models are assumed not to think. If they do, add thought_tokens=N."


def work_lines(context: Context, preset: Preset, plan: Plan) -> Iterator[str]:
    """Describe the mixture, the fit, each run and the measurements."""
    config = context.workspace.config
    yield config.intent_sentence
    if config.minutes is not None:
        yield f"The budget picks the {plan.size} size."
    if plan.mixture is not None:
        counts = plan.mixture.counts | plan.mixture.hinted
        listed = ", ".join(f"{part} {count:,}" for part, count in counts.items())
        yield f"Prompts in the mixture: {listed}."
        if written := plan.mixture.written_prompts:
            yield f"The base model writes {written:,} general prompts."
        if MIXED in counts:
            yield "Mixed use is taught, so that the model can use the answers in ordinary tasks."
    if plan.start == "fit":
        yield f"The fit reads {plan.fit_tokens:,} tokens per model."
    yield from _run_lines(context, preset, plan)
    longest = context.domain.prompt_tokens.longest
    limit = plan.sizes.prompt_tokens
    exceeded = f" The limit is {limit:,}." if longest > limit else ""
    yield f"The longest prompt has {longest:,} tokens.{exceeded}"
    rows = plan.sizes.domain_rows
    prompts = plan.sizes.ifeval_prompts if config.ifeval is None else config.ifeval
    test = f"tested on {rows['test']:,} domain rows and on {prompts or 'no'} IF-Eval prompts"
    if plan.split == "test":
        yield f"Only the result and the inputs are measured. They are {test}."
    else:
        yield f"Models are validated on {rows['validation']:,} domain rows, and {test}."


def _run_lines(context: Context, preset: Preset, plan: Plan) -> Iterator[str]:
    for name, run in plan.runs.items():
        weights = "LoRA adapters" if run.layout.has_adapters else "all weights"
        steps = f"{run.steps:,} steps"
        if run.is_timed:
            steps = f"about {steps}, or up to {run.max_steps:,} if its deadline allows"
        yield f"The run `{name}` trains {weights} for {steps}."
        if plan.mixture and name == preset.run and not run.style.alternates:
            yield _tokens_line(context, plan.mixture.recipe, run.steps)
    if not plan.runs:
        reason = "for lack of memory" if preset.run else "because the method is `fit`"
        yield f"Nothing is trained, {reason}. {plan.memory_problem}".rstrip()


def _tokens_line(context: Context, composition: Composition, steps: int) -> str:
    lengths = row_lengths(context, composition)
    rows = {part: contexts_per_step(context) * count for part, count in composition.rows.items()}
    tokens = steps * sum(count * lengths[part].response for part, count in rows.items())
    return f"At {sum(rows.values()):,} rows per step, that is about {tokens:,.0f} answer tokens."


def cost_lines(context: Context, plan: Plan, seconds: Mapping[str, float], root: Path) -> list[str]:
    """Tabulate time, memory and disk space. Raises `ValueError` if the work cannot run."""
    machine = context.machine
    check_lengths(context)
    needs = needs_of(context, plan)
    if problem := memory_problem(machine, needs):
        raise ValueError(problem)
    layouts = [run.layout for run in plan.runs.values()]
    needed_s = plan.budgeted_s + seconds.get(DIAGNOSE, 0.0)
    blind = blind_spot_warning(context.domain)
    warnings = (
        *scope_warnings(context),
        *length_warnings(replace(context, sizes=plan.sizes)),
        blind and f"{blind} {ADVICE}",
        size_warning(machine.config.minutes, plan.reliable_s),
        overrun_warning(machine.config, needed_s),
        disk_problem(root, needs),
    )
    return [
        *time_lines(seconds),
        *size_lines(machine, needs, layouts),
        *(f"\nWarning: {warning}" for warning in warnings if warning),
    ]


def row_lines(config: RecoverConfig | SpecializeConfig, domain: Domain) -> Iterator[str]:
    """Describe the split and the metric, and show one row as it was read."""
    yield (
        f"\nThe domain has {domain.train.count:,} training, {domain.validation.count:,} validation "
        f"and {domain.test.count:,} test rows."
    )
    if domain.has_answers and domain.metric is not None:
        yield f"Metric: {metric_title(domain.metric)}."
    if config.domain and config.domain.documents:  # Their rows are placeholders so far.
        return
    yield "One validation row:"
    with domain.validation.path.open("rb") as stream:
        messages = json.loads(stream.readline())["messages"]
    for message in messages:
        text = repr(message.get("content") or message.get("tool_calls"))
        if len(text) > 2 * EXCERPT:
            text = f"{text[:EXCERPT]} [...] {text[-EXCERPT:]}"
        yield f"  {message['role']}: {text}"


def time_lines(seconds: Mapping[str, float]) -> Iterator[str]:
    """Tabulate the duration of each step that is expected to run."""
    yield "\nTime, without the queue"
    for phase, duration_s in {**seconds, "total": sum(seconds.values())}.items():
        if duration_s:
            yield f"  {phase:<{WIDTH}}{timedelta(seconds=round(duration_s))!s:>9}"


def size_lines(machine: Machine, needs: Needs, layouts: Sequence[TrainingLayout]) -> Iterator[str]:
    """Tabulate the memory and the disk space, given the layout of each run."""
    trainer_bytes = max((layout.trainer_bytes for layout in layouts), default=0)
    host_bytes = max((layout.host_bytes for layout in layouts), default=0)
    if machine.on_gpu:
        sizes = {
            "each GPU, weights while sampling": machine.weight_bytes / machine.engine.tp,
            "each GPU, fitting": needs.fit_device,
            "each GPU, training": trainer_bytes,
            "host memory, fitting": needs.fit_host,
            "host memory, training": host_bytes,
        }
    else:  # All processes share the machine's memory.
        sizes = {
            "memory, sampling": machine.workers * machine.cpu_worker_bytes,
            "memory, fitting": needs.fit_device + needs.fit_host,
            "memory, training": host_bytes,
        }
    sizes |= {"scratch space, fitting": needs.fit_scratch, "disk, at most": needs.disk}
    yield "\nMemory and disk, in GiB"
    for part, size in sizes.items():
        if size:
            yield f"  {part:<{WIDTH}}{size / GIB:>9.1f}"
    if needs.fit_host and machine.host_memory is None:
        least_gib = 2 * needs.fit_host / GIB
        yield f"On nodes with less than {least_gib:.0f} GiB, the fit may use slower scratch space."
        yield "Set cluster.memory_gib to model that."
