"""`recover --dry-run`: the plan of a recovery, with its modeled time, memory and disk space."""

import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import timedelta

from megadistill.config.pipelines import RecoverConfig
from megadistill.data.tokenizer import load_tokenizer
from megadistill.pipelines import recover_fit_plan, recover_plan
from megadistill.pipelines.comparison import Comparison, ComparisonSizes
from megadistill.pipelines.domain import FEW_ROWS, prepare_domain
from megadistill.pipelines.lengths import assumed_lengths
from megadistill.pipelines.machine import Fit, Machine, gpu_of, probe
from megadistill.pipelines.model_pair import fit_problem
from megadistill.pipelines.recover_inputs import general_rows
from megadistill.pipelines.replanning import site_of
from megadistill.pipelines.resources import (
    Needs,
    check_engine,
    fitting_needs,
    memory_problem,
    training_needs,
)
from megadistill.pipelines.workspace import Workspace
from megadistill.planning.estimate import GIB

WIDTH = 38
"""The width of the column of labels."""


def describe_recovery(config: RecoverConfig) -> list[str]:
    """Return the lines of the plan. Nothing is run, and the output directory is not touched.

    Raises `ValueError` if the recovery cannot run on this hardware.
    """
    if config.domain is None:
        raise ValueError("--domain: missing, but --dry-run needs the lengths of its rows")
    with tempfile.TemporaryDirectory() as folder:
        config = config.model_copy(update={"output": folder})
        comparison = _comparison(config)
        machine = comparison.machine
        layout: Fit | None
        if config.fits_first and fit_problem(machine.student, machine.base) is None:
            plan = recover_fit_plan.make_plan(config, comparison, 0.0)
            layout = plan.layout if plan.steps else None
            needs = fitting_needs(machine, plan.layout, plan.tokens)
            seconds = plan.seconds
        else:
            training = recover_plan.make_plan(config, comparison, 0.0)
            layout = training.fit
            needs = training_needs(machine, training)
            seconds = training.seconds
    if problem := memory_problem(machine, needs):
        raise ValueError(problem)
    return [*_assumptions(comparison, layout), *_times(seconds), *_sizes(machine, needs, layout)]


def _comparison(config: RecoverConfig) -> Comparison:
    assert config.domain is not None
    workspace = Workspace(config)
    machine = Machine.of(config, config.specialist, probe(config, config.specialist))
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
    return Comparison(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=sizes,
        reference_model=None if domain.has_answers else config.specialist,
        lengths=lengths,
    )


def _assumptions(comparison: Comparison, layout: Fit | None) -> Iterator[str]:
    machine = comparison.machine
    config = machine.config
    billions = machine.student.num_parameters / 1e9
    yield f"A recovery of {billions:.2f}B parameters on {site_of(config)}. All figures are modeled."
    if machine.on_gpu and (assumption := gpu_of(config).assumption):
        yield assumption
    if mean := comparison.lengths.domain.mean:
        room = comparison.sizes.domain_thought_tokens
        yield f"Thoughts get room for {room:,} tokens, and are assumed to have {mean:,.0f}."
    else:
        yield "The models are assumed not to think. If they do, add thought_tokens=N."
    if layout is None:
        yield "Nothing is trained, for lack of memory or time, or because the method is `fit`."
    else:
        yield f"Training changes {'LoRA adapters' if layout.has_adapters else 'all weights'}."


def _times(seconds: Mapping[str, float]) -> Iterator[str]:
    yield "\nTime, without the queue"
    for phase, duration_s in {**seconds, "total": sum(seconds.values())}.items():
        if duration_s:
            yield f"  {phase:<{WIDTH}}{timedelta(seconds=round(duration_s))!s:>9}"


def _sizes(machine: Machine, needs: Needs, layout: Fit | None) -> Iterator[str]:
    place = "each GPU" if machine.on_gpu else "memory"
    sizes = {
        f"{place}, weights while sampling": machine.weight_bytes / machine.engine.tp,
        f"{place}, fitting": needs.fit_device + (0 if machine.on_gpu else needs.fit_host),
        f"{place}, training": layout.trainer_bytes if layout else 0,
        "host memory, fitting": needs.fit_host if machine.on_gpu else 0,
        "disk, at most": needs.disk,
    }
    yield "\nMemory and disk, in GiB"
    for part, size in sizes.items():
        if size:
            yield f"  {part:<{WIDTH}}{size / GIB:>9.1f}"
