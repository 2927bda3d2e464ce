"""`megadistill plan`: print a run's estimates, what does not fit, and a faster layout if any."""

import logging
import math
import statistics
from collections.abc import Mapping
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from rich.table import Table

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.terminal import plain_console
from megadistill.config import RunConfig
from megadistill.data.pools import answer_ids, make_pools
from megadistill.evaluate.report.ledger import allocated_gpus
from megadistill.launch.layout import layout
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.migrations.files.id_split import sides_by_id
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.parallel_checks import parallel_problems
from megadistill.models.architectures.quantization import declared_quantization
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.planning.estimate import GIB, PlannedJob, step_seconds, trainer_memory
from megadistill.trainer.planning.gpus import requested_gpu
from megadistill.trainer.planning.hardware import GPUS, HardwareName, measured_cpu
from megadistill.trainer.planning.host import host_memory, host_problems, node_memory
from megadistill.trainer.planning.host_limit import requested_memory
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.measured import measured_gpu
from megadistill.trainer.planning.served import describe_scorers
from megadistill.trainer.planning.suggest import best_fit, differences, problems
from megadistill.trainer.preflight import data_problems, setting_problems

log = logging.getLogger(__name__)

PHASES = ("rollout", "score", "train", "publish")
"""The phases of a step. Runs log each as `time/PHASE`; "publish" is weight sync."""
DEFAULT_PROMPT_TOKENS = 256
"""The assumed prompt length if the data is not available."""
MAX_MEASURED = 2000
"""The number of prompts per pool, evenly spaced, whose lengths are averaged."""
SHORT_RESPONSE_TOKENS = 1024
"""Responses are assumed to reach a token limit up to this size, and a quarter of a larger one."""
ASSUMED_RATES = "Modeled from assumed GPU rates (pass those of `megadistill verify` with --rates)"


def make_job(
    config: RunConfig,
    hardware: HardwareName | None = None,
    *,
    prompt_tokens: float | None = None,
    response_tokens: float | None = None,
    rates: Path | None = None,
) -> PlannedJob:
    """Collect everything that the estimates need.

    `hardware` defaults to the GPUs that `cluster` describes, or else to H100s, if the run has GPUs.
    `rates` is a report of `verify`, whose GPU and measured rates are then used instead.
    The mean lengths default to those of the data and to an assumption based on
    `rollout.max_tokens`. Only the models' configs are downloaded.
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
    return PlannedJob(
        config=config,
        student=student,
        teachers={key.removeprefix("teachers."): spec for key, spec in specs.items()},
        lengths=_lengths(config, prompt_tokens, response_tokens),
        hardware=machine,
        layout=layout(config, config.cluster.nodes, gpus if machine.name != "cpu" else 0),
        kept=kept_fraction(config),
        served=_served_specs(config),
        host_limit=requested_memory(config.cluster),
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


def show_plan(job: PlannedJob, price: float | None = None, run: RunDir | None = None) -> bool:
    """Print the estimates and any suggestions, and return whether the job can run as it is.

    The measurements of `run` are shown next to the estimates.
    """
    console = plain_console(highlight=False)
    console.print(_headline(job), soft_wrap=True)
    if not job.hardware.cores:
        console.print(job.hardware.provenance or ASSUMED_RATES, soft_wrap=True)
        console.print(_memory("GPU memory per trainer rank", trainer_memory(job)))
    host = _memory("host memory per trainer rank", host_memory(job))
    host.add_row("fullest node, with engines", f"{node_memory(job) / GIB:.1f}")
    seconds = step_seconds(job)
    console.print(host, _phases(seconds, _measured(run) if run else {}))
    console.print(_totals(job, sum(seconds.values()), price), soft_wrap=True)
    if note := _time_limit_note(job.config, sum(seconds.values())):
        console.print(note, soft_wrap=True)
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
    for problem in unsupported:
        console.print(f"Not supported: {problem}", soft_wrap=True)
    can_run = not (memory_problems or unsupported)
    best = best_fit(job)
    if best is None and not can_run:
        console.print(
            "No change of the layout alone makes this run fit. Increase cluster.nodes, or reduce "
            "its memory with student.lora or a lower rollout.max_tokens.",
            soft_wrap=True,
        )
    elif best is not None and (changes := differences(job, best)):
        step_s = sum(step_seconds(best).values())
        if not can_run or step_s < 0.95 * sum(seconds.values()):
            suggestion = f"Suggested overrides ({step_s:.1f} s per step): {' '.join(changes)}"
            console.print(suggestion, soft_wrap=True)
    return can_run


def _lengths(
    config: RunConfig, prompt_tokens: float | None, response_tokens: float | None
) -> Lengths:
    algorithm = config.algorithm
    rollout = config.rollout
    samples = algorithm.needs_rollouts or algorithm.generating_branches
    cap = rollout.max_tokens if rollout and samples else 0
    if cap and (response_tokens or 0) > cap:
        raise ValueError(
            f"--response-tokens: found {response_tokens:.0f}, expected at most {cap} "
            "(rollout.max_tokens)"
        )
    prompt, answer, prefix = _lengths_in_data(config)
    return Lengths(
        prompt=prompt_tokens or prompt,
        response=response_tokens
        or (cap if cap <= SHORT_RESPONSE_TOKENS else max(SHORT_RESPONSE_TOKENS, cap / 4)),
        longest=cap,
        answer=answer,
        prefix=prefix,
    )


def _lengths_in_data(config: RunConfig) -> tuple[float, float, int]:
    """Return the mean prompt length, mean answer length and shared prefix length, in tokens.

    Falls back on defaults if the data or the tokenizer is not on this machine.
    """
    algorithm = config.algorithm
    if data_problems(config):
        return DEFAULT_PROMPT_TOKENS, DEFAULT_PROMPT_TOKENS, 0
    try:
        tokenizer = load_tokenizer(resolve_model(config.student.path, download=False))
        names = set(config.algorithm.pools.values())
        pools = make_pools(
            RunDir.of(config).as_begun(config).data,
            tokenizer,
            config.seed,
            names,
            max_answered=algorithm.longest_answered,
            answered=algorithm.answered_pools,
            distilled=algorithm.distilled_pools,
            supervised=() if algorithm.all_branches() else names,
            with_columns=algorithm.pools_with_columns,
            split_by_columns=algorithm.reset_pools,
            sides_by_id=sides_by_id,
            teacher_columns=algorithm.teacher_columns,
        ).values()
    except ValueError, OSError:
        return DEFAULT_PROMPT_TOKENS, DEFAULT_PROMPT_TOKENS, 0
    prompts = [
        prompt for pool in pools for prompt in pool.train[:: -(-len(pool.train) // MAX_MEASURED)]
    ]
    answered = [p for p in prompts if p.pool in algorithm.answered_pools and p.answer is not None]
    answers = [len(answer_ids(prompt, tokenizer)) for prompt in answered]
    length = statistics.fmean(len(prompt.token_ids) for prompt in prompts)
    positions = zip(*(prompt.token_ids for prompt in prompts), strict=False)
    prefix = list(takewhile(lambda ids: len(set(ids)) == 1, positions))
    return length, statistics.fmean(answers or [0]), len(prefix)


def _headline(job: PlannedJob) -> str:
    lengths = job.lengths
    cluster = job.config.cluster
    engines = job.config.rollout.engines if job.config.rollout else 0
    devices = f"{cluster.gpus_per_node} x {job.hardware.name}"
    if job.hardware.cores:
        rate = job.hardware.flops / 1e9
        devices = f"{job.hardware.cores} cores (measured here at {rate:.0f} GFLOP/s each)"
    assumed = f"prompts of {lengths.prompt:.0f} tokens"
    if job.config.algorithm.answered_pools:
        assumed += f", answers of {lengths.answer:.0f}"
    if lengths.longest:
        assumed += f", responses of {lengths.response:.0f}, at most {lengths.longest:.0f}"
    return (
        f"{job.config.name}: {job.student.num_parameters / 1e9:.2f}B parameters on "
        f"{cluster.nodes} node(s) of {devices}; {job.layout.trainer_world} trainer(s), "
        f"{engines} engine(s)\n"
        f"Assuming {assumed} (change with --prompt-tokens and --response-tokens)"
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


def response_tokens(run: RunDir, config: RunConfig) -> float | None:
    """Return the mean length of a run's sampled responses, or None before its second step."""
    tokens = _median(run, "rollout/tokens") + _median(run, "rollout/reply_tokens")
    return tokens / (config.batch.size * config.batch.responses) or None


def _median(run: RunDir, key: str) -> float:
    rows = [row for row in read_metrics(run.metrics_file) if row["step"] > 1]
    return statistics.median(row.get(key, 0.0) for row in rows) if rows else 0.0


def _num_steps(config: RunConfig, step_s: float) -> int:
    """Return the number of steps that the run takes within its time budget, if it has one."""
    if config.minutes is None:
        return config.steps
    return min(config.steps, max(int(60 * config.minutes / step_s), 1))


def _time_limit_note(config: RunConfig, step_s: float) -> str | None:
    """Say what happens at Slurm's time limit, unless the run ends in its first job."""
    cluster = config.cluster
    limit = f"cluster.time_minutes ({cluster.time_minutes})"
    steps_per_job = (60 * cluster.time_minutes - cluster.warning_s) // step_s
    if not steps_per_job:
        return f"Warning: Under Slurm, not even one step ends within {limit}. Raise it."
    jobs = math.ceil(_num_steps(config, step_s) / steps_per_job)
    if jobs == 1:
        return None
    note = f"Warning: The run exceeds {limit}, so under Slurm it needs at least {jobs} jobs."
    if jobs > cluster.max_attempts + 1:
        return f"{note} It stops early unless cluster.max_attempts is at least {jobs - 1}."
    how = "requeues itself" if cluster.requeue else "submits a successor (cluster.requeue=false)"
    return f"{note} A job that runs out of time saves a checkpoint and {how}."


def _totals(job: PlannedJob, step_s: float, price: float | None) -> str:
    lengths = job.lengths
    steps = _num_steps(job.config, step_s)
    tokens = job.sequences * (lengths.response or lengths.answer)
    gpus = 0 if job.hardware.cores else allocated_gpus(job.config)
    hours = steps * step_s / 3600
    text = (
        f"A step takes {step_s:.1f} s ({tokens / step_s:,.0f} tokens/s). "
        f"{steps} steps take {hours:.1f} h"
    )
    if gpus:
        text += f", or {gpus * hours:,.0f} GPU-hours"
    if gpus and price is not None:
        text += f", and cost {gpus * hours * price:,.0f} at {price:g} per GPU-hour"
    return f"{text}. Startup and evaluation are not included."
