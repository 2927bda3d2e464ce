"""`megadistill plan`: what a run takes, what does not fit, and which layout would be quicker."""

import statistics
from collections.abc import Mapping
from itertools import takewhile

from rich.console import Console
from rich.table import Table

from megadistill.config import RunConfig
from megadistill.convert.families import read_spec
from megadistill.data.pools import answer_ids, make_pools
from megadistill.data.tokenizer import load_tokenizer
from megadistill.launch.layout import layout
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.metrics import read_metrics
from megadistill.planning.estimate import GIB, Job, Lengths, step_seconds, trainer_memory
from megadistill.planning.hardware import GPUS, HardwareName, measured_cpu
from megadistill.planning.suggest import differences, problems, quickest
from megadistill.preflight import data_problems, model_paths, setting_problems
from megadistill.report.ledger import allocated_gpus
from megadistill.resolve import resolve
from megadistill.rundir import RunDir

PHASES = ("rollout", "score", "train", "publish")
"""Of a step, that runs measure, too."""
USUAL_PROMPT = 256
"""Tokens, where no data say."""
SHORT = 1024
"""A cap up to which responses are taken to reach it; of a larger one they take a quarter."""


def make_job(
    config: RunConfig,
    hardware: HardwareName | None = None,
    *,
    prompt_tokens: float | None = None,
    response_tokens: float | None = None,
) -> Job:
    """The run on `hardware`, by default H100s where it has GPUs, with sequences of these mean lengths, by
    default those of the data and what the cap lets expect.

    Of models only configurations are downloaded. Raises `ValueError` for models or a layout that cannot
    be.
    """
    specs = {
        key: read_spec(resolve("model", path, key=f"{key}.path", files=["config.json"]))
        for key, path in model_paths(config).items()
    }
    if found := setting_problems(config):
        raise ValueError("; ".join(found))
    gpus = gpus_per_node(config)
    if (hardware or "cpu") != "cpu" and not gpus:
        raise ValueError(
            f"cluster.gpus_per_node: found 0 with --hardware {hardware}, expected some"
        )
    student, branches = specs.pop("student"), config.algorithm.all_branches().values()
    if gpus and hardware != "cpu":
        machine = GPUS[hardware or "h100"]
    else:
        machine = measured_cpu(student, config.precision, config.batch.micro_batch_tokens)
    return Job(
        config=config,
        student=student,
        teachers={key.removeprefix("teachers."): spec for key, spec in specs.items()},
        lengths=_lengths(config, prompt_tokens, response_tokens),
        hardware=machine,
        layout=layout(config, config.cluster.nodes, gpus if machine.name != "cpu" else 0),
        # Those that hold the mass are fewer, but not by much: 0.7 of them 0.8 of it.
        kept=statistics.fmean(branch.mass or 1.0 for branch in branches) if branches else 1.0,
    )


def show_plan(job: Job, price: float | None = None, run: RunDir | None = None) -> None:
    """Print the estimate, beside what `run` has measured if there is one, and what could be better."""
    console = Console(highlight=False)
    console.print(_headline(job), soft_wrap=True)
    parts = trainer_memory(job)
    memory = Table("a trainer's memory", "GiB")
    for name, size in {**parts, "sum": sum(parts.values())}.items():
        memory.add_row(name, f"{size / GIB:.1f}")
    seconds = step_seconds(job)
    console.print(memory, _phases(seconds, _measured(run) if run else {}))
    console.print(_totals(job, sum(seconds.values()), price), soft_wrap=True)
    wrong = problems(job)
    for problem in wrong:
        console.print(f"does not fit: {problem}", soft_wrap=True)
    best = quickest(job)
    if best is None:
        console.print("no layout fits on these nodes: more cluster.nodes, or shorter responses")
    elif changes := differences(job, best):
        step_s = sum(step_seconds(best).values())
        if wrong or step_s < 0.95 * sum(seconds.values()):
            console.print(f"suggested, {step_s:.1f} s a step: {' '.join(changes)}", soft_wrap=True)


def _lengths(
    config: RunConfig, prompt_tokens: float | None, response_tokens: float | None
) -> Lengths:
    algorithm, rollout = config.algorithm, config.rollout
    cap = rollout.max_tokens if rollout and algorithm.needs_rollouts else 0
    if cap and (response_tokens or 0) > cap:
        raise ValueError(
            f"--response-tokens: found {response_tokens:.0f}, expected at most {cap} (rollout.max_tokens)"
        )
    prompt, answer, prefix = _in_data(config)
    return Lengths(
        prompt=prompt_tokens or prompt,
        response=response_tokens or (cap if cap <= SHORT else max(SHORT, cap / 4)),
        longest=cap,
        answer=answer,
        prefix=prefix,
    )


def _in_data(config: RunConfig) -> tuple[float, float, int]:
    """Mean tokens of prompts and of answers, and those that all prompts begin with, where data and tokenizer are
    on this machine."""
    if data_problems(config):
        return USUAL_PROMPT, USUAL_PROMPT, 0
    try:
        tokenizer = load_tokenizer(resolve("model", config.student.path, download=False))
        names = set(config.algorithm.pools.values())
        found = make_pools(config.data, tokenizer, config.seed, names).values()
    except (ValueError, OSError):
        return USUAL_PROMPT, USUAL_PROMPT, 0
    prompts = [prompt for pool in found for prompt in pool.train]
    answers = [len(answer_ids(prompt, tokenizer)) for prompt in prompts if prompt.answer]
    length = statistics.fmean(len(prompt.token_ids) for prompt in prompts)
    places = zip(*(prompt.token_ids for prompt in prompts), strict=False)
    prefix = list(takewhile(lambda ids: len(set(ids)) == 1, places))
    return length, statistics.fmean(answers or [0]), len(prefix)


def _headline(job: Job) -> str:
    lengths, cluster = job.lengths, job.config.cluster
    engines = job.config.rollout.engines if job.config.rollout else 0
    place = f"{cluster.gpus_per_node} x {job.hardware.name}"
    if job.hardware.cores:
        rate = job.hardware.flops / 1e9
        place = f"{job.hardware.cores} cores, {rate:.0f} GFLOP/s each as measured here"
    taken = f"prompts of {lengths.prompt:.0f} tokens"
    if job.config.algorithm.answered_pools:
        taken += f", answers of {lengths.answer:.0f}"
    if lengths.longest:
        taken += f", responses of {lengths.response:.0f}, at most {lengths.longest:.0f}"
    return (
        f"{job.config.name}: {job.student.num_parameters / 1e9:.2f}B parameters on {cluster.nodes} "
        f"node(s) of {place}; {job.layout.trainer_world} trainer(s), {engines} engine(s)\n"
        f"taken: {taken} (--prompt-tokens, --response-tokens)"
    )


def _phases(seconds: Mapping[str, float], measured: Mapping[str, float]) -> Table:
    """Phase by phase; of a run what it measured, and by how much the estimate of that is off."""
    table = Table("phase of a step", "seconds", *(("measured", "error") if measured else ()))
    known = {**measured, "sum": sum(measured.values())}
    total = sum(seconds[name] for name in measured or seconds)
    for name, value in {**seconds, "sum": total}.items():
        found = known.get(name, 0.0)
        error = (f"{found:.2f}", f"{value / found - 1:+.0%}") if round(found, 2) else ()
        table.add_row(name, f"{value:.2f}", *error)
    return table


def _measured(run: RunDir) -> dict[str, float]:
    """Median seconds of each phase over the steps after the first, which warms up."""
    return {name: _median(run, f"time/{name}") for name in PHASES}


def response_tokens(run: RunDir, config: RunConfig) -> float | None:
    """Mean length of the responses that a run has sampled; None before its second step."""
    return _median(run, "rollout/tokens") / (config.batch.size * config.batch.responses) or None


def _median(run: RunDir, key: str) -> float:
    rows = [row for row in read_metrics(run.metrics_file) if row["step"] > 1]
    return statistics.median(row.get(key, 0.0) for row in rows) if rows else 0.0


def _totals(job: Job, step_s: float, price: float | None) -> str:
    lengths, steps = job.lengths, job.config.steps
    tokens = job.sequences * (lengths.response or lengths.answer)
    gpus = 0 if job.hardware.cores else allocated_gpus(job.config)
    hours = steps * step_s / 3600
    text = (
        f"a step takes {step_s:.1f} s, {tokens / step_s:,.0f} tokens/s; {steps} steps {hours:.1f} h"
    )
    if gpus:
        text += f", {gpus * hours:,.0f} GPU-hours"
    if gpus and price is not None:
        text += f", {gpus * hours * price:,.0f} at {price:g} each"
    return f"{text}; start-up and evaluations come on top"
