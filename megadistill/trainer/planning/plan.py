"""`megadistill plan`: print a run's estimates, what does not fit, and the cheaper layouts."""

import logging
import statistics
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from rich.table import Table

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.terminal import plain_console
from megadistill.config import RunConfig
from megadistill.launch.layout import allocated_gpus, layout
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.parallel_checks import parallel_problems
from megadistill.models.architectures.quantization import declared_quantization
from megadistill.models.resolve import resolve_model
from megadistill.trainer.planning.costs import cost_advice, num_steps, tenths, time_limit_warning
from megadistill.trainer.planning.estimate import GIB, PlannedJob, step_seconds, trainer_memory
from megadistill.trainer.planning.gpus import requested_gpu
from megadistill.trainer.planning.hardware import GPUS, HardwareName, measured_cpu
from megadistill.trainer.planning.host import host_memory, host_problems, node_memory
from megadistill.trainer.planning.host_limit import requested_memory
from megadistill.trainer.planning.inputs import RunInputs
from megadistill.trainer.planning.measured import measured_gpu
from megadistill.trainer.planning.served import describe_scorers
from megadistill.trainer.planning.suggest import best_fit, differences, problems, step_s
from megadistill.trainer.planning.towers import TowerSize
from megadistill.trainer.preflight import context_problems, setting_problems

log = logging.getLogger(__name__)

PHASES = ("rollout", "score", "train", "publish")
"""The phases of a step. Runs log each as `time/PHASE`; "publish" is weight sync."""
ASSUMED_RATES = "Modeled from assumed GPU rates (pass those of `megadistill verify` with --rates)"


def make_job(
    config: RunConfig,
    hardware: HardwareName | None = None,
    *,
    prompt_tokens: float | None = None,
    response_tokens: float | None = None,
    rates: Path | None = None,
    earlier: RunDir | None = None,
) -> PlannedJob:
    """Collect everything that the estimates need.

    `hardware` defaults to the GPUs that `cluster` describes, or else to H100s, if the run has GPUs.
    `rates` is a report of `verify`, whose GPU and measured rates are then used instead.
    `response_tokens` is the mean length before `rollout.max_tokens` cuts it. `RunInputs.lengths`
    describes the defaults, which prefer the `earlier` run. Only the models' configs are downloaded.
    Raises `ValueError` for an invalid model or layout.
    """
    specs = {
        key: read_spec(resolve_model(path, key=f"{key}.path", files=["config.json"]))
        for key, path in trainer_model_paths(config).items()
    }
    if conflicts := setting_problems(config):
        raise ValueError("; ".join(conflicts))
    gpus = gpus_per_node(config)
    if (hardware or "cpu") != "cpu" and not gpus:
        raise ValueError(
            f"cluster.gpus_per_node: found 0, expected at least 1 with --hardware {hardware}"
        )
    if rates and hardware:
        raise ValueError("--hardware: cannot be combined with --rates, whose report names the GPU")
    if rates and not gpus:
        raise ValueError("--rates: applies only to a run on GPUs. `plan` measures a CPU itself.")
    student = specs.pop("student")
    if rates:
        machine = measured_gpu(rates, config.cluster)
    elif gpus and hardware != "cpu":
        gpu = requested_gpu(config.cluster)
        machine = GPUS[hardware] if hardware else gpu.hardware
        if config.cluster.gpu_type and gpu.assumption and not hardware:
            log.warning("%s", gpu.assumption)
    else:
        machine = measured_cpu(student, config.precision, config.batch.micro_batch_tokens)
    inputs = RunInputs(config)
    lengths, origins = inputs.lengths(prompt_tokens, response_tokens, earlier)
    return PlannedJob(
        config=config,
        student=student,
        teachers={key.removeprefix("teachers."): spec for key, spec in specs.items()},
        lengths=lengths,
        hardware=machine,
        layout=layout(config, config.cluster.nodes, gpus if machine.name != "cpu" else 0),
        kept=kept_fraction(config),
        served=_served_specs(config),
        host_limit=requested_memory(config.cluster),
        origins=origins,
        data_warnings=list(inputs.warnings()),
        tower=TowerSize.of(resolve_model(config.student.path, files=["config.json"]))
        if config.data.max_image_tokens
        else TowerSize(),
    )


def _served_specs(config: RunConfig) -> dict[str, ModelSpec]:
    """Read the architectures of the teachers that the job serves, where they are known."""
    specs = {}
    for name in dict(config.teacher_servers):
        key = f"teachers.{name}.path"
        directory = resolve_model(config.teachers[name].path, key=key, files=["config.json"])
        with suppress(ValueError):
            if not declared_quantization(directory):  # A spec would imply 16-bit weights.
                specs[name] = read_spec(directory)
    return specs


def kept_fraction(config: RunConfig) -> float:
    """Estimate the fraction of responses that are trained on."""
    branches = [branch for branch in config.algorithm.all_branches().values() if branch.samples]
    # Mass approximates the selected fraction: about 70% of the samples hold 80% of the mass.
    return statistics.fmean(branch.mass or 1.0 for branch in branches) if branches else 1.0


def show_plan(
    job: PlannedJob,
    price: float | None = None,
    run: RunDir | None = None,
    budget: float | None = None,
) -> bool:
    """Print the estimates and any suggestions, and return whether the job can run as it is.

    The measurements of `run` are shown next to the estimates. `budget` is in GPU-hours.
    """
    console = plain_console(highlight=False)
    for line in (_headline(job), *job.origins):
        console.print(line, soft_wrap=True, markup=False)
    if not job.hardware.cores:
        console.print(job.hardware.provenance or ASSUMED_RATES, soft_wrap=True)
        console.print(_memory("GPU memory per trainer rank", trainer_memory(job)))
    host = _memory("host memory per trainer rank", host_memory(job))
    host.add_row("fullest node, with engines", f"{node_memory(job) / GIB:.1f}")
    seconds = step_seconds(job)
    console.print(host, _phases(seconds, _measured(run) if run else {}))
    console.print(_totals(job, sum(seconds.values()), price), soft_wrap=True)
    for warning in run_warnings(job):
        console.print(warning, soft_wrap=True, markup=False)
    if job.config.rollout and job.config.rollout.speculative:
        console.print("The effect of rollout.speculative on time and memory is not modeled.")
    for line in describe_scorers(job):
        console.print(line, soft_wrap=True)
    memory_problems = problems(job) + host_problems(job)
    for problem in memory_problems:
        console.print(f"Does not fit: {problem}", soft_wrap=True)
    unsupported = dict.fromkeys(
        problem
        for spec in job.specs.values()
        for problem in parallel_problems(spec, job.config.parallel, gpu=not job.hardware.cores)
    )
    too_long = context_problems(job.specs, job.config)
    for problem in (*unsupported, *too_long):
        console.print(f"Not supported: {problem}", soft_wrap=True)
    if too_long:  # No layout would help.
        return False
    can_run = not (memory_problems or unsupported)
    for line in _advice(job, budget, can_run=can_run):
        console.print(line, soft_wrap=True, markup=False)
    return can_run


def _advice(job: PlannedJob, budget: float | None, *, can_run: bool) -> Iterator[str]:
    """Suggest a better layout on the job's own GPUs, and then compare other numbers of GPUs."""
    best = best_fit(job)
    if best is None and not can_run:
        yield (
            "No change of the layout alone makes this run fit. Increase cluster.nodes, or reduce "
            "its memory with student.lora or a lower rollout.max_tokens."
        )
    is_better = best is not None and (not can_run or step_s(best) < 0.95 * step_s(job))
    if best and is_better and (changes := differences(job, best)):
        yield f"Suggested overrides ({step_s(best):.1f} s per step): {' '.join(changes)}"
    yield from cost_advice(job, best or (job if can_run else None), budget)


def run_warnings(job: PlannedJob) -> list[str]:
    """Return the warnings about the job's data and its time limit."""
    late = time_limit_warning(job.config, sum(step_seconds(job).values()))
    return [f"Warning: {text}" for text in (*job.data_warnings, late) if text]


def _headline(job: PlannedJob) -> str:
    cluster = job.config.cluster
    engines = job.config.rollout.engines if job.config.rollout else 0
    devices = f"{cluster.gpus_per_node} x {job.hardware.name}"
    if job.hardware.cores:
        rate = job.hardware.flops / 1e9
        devices = f"{job.hardware.cores} cores (measured here at {rate:.0f} GFLOP/s each)"
    return (
        f"{job.config.name}: {job.student.num_parameters / 1e9:.2f}B parameters on "
        f"{cluster.nodes} node(s) of {devices}; {job.layout.trainer_world} trainer(s), "
        f"{engines} engine(s)"
    )


def _memory(title: str, parts: Mapping[str, float]) -> Table:
    """Build a table of the parts that take memory, and their sum."""
    table = Table(title, "GiB")
    for name, size in {**parts, "sum": sum(parts.values())}.items():
        if size:
            table.add_row(name, f"{size / GIB:.1f}")
    return table


def _phases(seconds: Mapping[str, float], measured: Mapping[str, float]) -> Table:
    """Build the table of estimated seconds per phase, with measurements and errors if available."""
    table = Table("phase", "estimated s", *(("measured s", "error") if measured else ()))
    known = {**measured, "sum": sum(measured.values())}
    total = sum(seconds[name] for name in measured or seconds)
    for name, value in {**seconds, "sum": total}.items():
        actual = known.get(name, 0.0)
        error = (f"{actual:.2f}", f"{value / actual - 1:+.0%}") if round(actual, 2) else ()
        table.add_row(name, f"{value:.2f}", *error)
    return table


def _measured(run: RunDir) -> dict[str, float]:
    """Return the median seconds of each phase, excluding the first step as warmup."""
    return {name: _median(run, f"time/{name}") for name in PHASES}


def _median(run: RunDir, key: str) -> float:
    rows = [row for row in read_metrics(run.metrics_file) if row["step"] > 1]
    return statistics.median(row.get(key, 0.0) for row in rows) if rows else 0.0


def _totals(job: PlannedJob, seconds: float, price: float | None) -> str:
    lengths = job.lengths
    steps = num_steps(job.config, seconds)
    tokens = job.sequences * (lengths.response or lengths.answer)
    gpus = 0 if job.hardware.cores else allocated_gpus(job.config)
    hours = steps * seconds / 3600
    text = (
        f"A step takes {seconds:.1f} s ({tokens / seconds:,.0f} tokens/s). "
        f"{steps} steps take {tenths(hours)} h"
    )
    if gpus:
        text += f", or {tenths(gpus * hours)} GPU-hours"
    if gpus and price is not None:
        text += f", and cost {gpus * hours * price:,.0f} at {price:g} per GPU-hour"
    return f"{text}. Startup and evaluation are not included."
