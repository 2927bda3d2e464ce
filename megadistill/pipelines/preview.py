"""The lines that the dry runs of `recover` and `specialize` have in common."""

import json
from collections.abc import Iterator, Mapping
from datetime import timedelta

from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.evaluate.matching import metric_title
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context
from megadistill.pipelines.machine import Machine, TrainingLayout, gpu_of
from megadistill.pipelines.preparation.domain import Domain
from megadistill.pipelines.replanning import site_of
from megadistill.pipelines.resources import Needs
from megadistill.planning.estimate import GIB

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
    if mean := context.lengths.domain.mean:
        room = context.sizes.domain_thought_tokens
        yield f"Thoughts get room for {room:,} tokens, and are assumed to have {mean:,.0f}."
    else:
        yield "The models are assumed not to think. If they do, add thought_tokens=N."


def measurement_line(config: PipelineConfig, sizes: ComparisonSizes) -> str:
    """Say on how many rows the models are validated and tested."""
    prompts = sizes.ifeval_prompts if config.ifeval is None else config.ifeval
    return (
        f"Models are validated on {sizes.domain_rows['validation']:,} domain rows, and tested on "
        f"{sizes.domain_rows['test']:,} and on {prompts or 'no'} IF-Eval prompts."
    )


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


def size_lines(machine: Machine, needs: Needs, layout: TrainingLayout | None) -> Iterator[str]:
    """Tabulate the memory and the disk space. `layout` is that of the largest run."""
    place = "each GPU" if machine.on_gpu else "memory"
    sizes = {
        f"{place}, weights while sampling": machine.weight_bytes / machine.engine.tp,
        f"{place}, fitting": needs.fit_device + (0 if machine.on_gpu else needs.fit_host),
        f"{place}, training": layout.trainer_bytes if layout else 0,
        "host memory, fitting": needs.fit_host if machine.on_gpu else 0,
        "host memory, training": layout.host_bytes if layout else 0,
        "scratch space, fitting": needs.fit_scratch,
        "disk, at most": needs.disk,
    }
    yield "\nMemory and disk, in GiB"
    for part, size in sizes.items():
        if size:
            yield f"  {part:<{WIDTH}}{size / GIB:>9.1f}"
    if needs.fit_host and machine.host_memory is None:
        least_gib = 2 * needs.fit_host / GIB
        yield f"On nodes with less than {least_gib:.0f} GiB, the fit may use slower scratch space."
        yield "Set cluster.memory_gib to model that."
