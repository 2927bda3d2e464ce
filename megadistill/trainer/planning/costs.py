"""A whole run's hours and GPU-hours, on its own GPUs and on more or fewer."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from megadistill.config import RunConfig
from megadistill.launch.layout import allocated_gpus
from megadistill.launch.sbatch_options import has_memory_option
from megadistill.trainer.planning.estimate import GIB, PlannedJob
from megadistill.trainer.planning.host import node_memory
from megadistill.trainer.planning.host_limit import requested_memory
from megadistill.trainer.planning.suggest import best_fit, differences, step_s

MAX_GROWTH = 8
"""How many times its own nodes are tried for a run that does not fit on fewer."""
MIN_SPEEDUP = 1.1
"""A budget is spent on twice the nodes only while that makes the run this much faster."""
MEMORY_MARGIN = 1.25
"""The host memory to request on a shared node, relative to the estimate."""
SHORT_LIMITS = (16384, 8192, 4096, 2048)
"""The values of `rollout.max_tokens` to try for a budget."""
SHORT_LIMIT = 4096
"""The limit with which arXiv:2604.13010 distills 4B and 8B reasoning models."""
BRIEF_HOURS = 0.1
"""The duration below which startup, which is not modeled, outweighs what more GPUs would save."""


def tenths(amount: float) -> str:
    """Format hours or GPU-hours, without showing a small amount as zero."""
    return f"{amount:,.1f}" if amount >= 0.05 else "<0.1"


def num_steps(config: RunConfig, seconds_per_step: float) -> int:
    """Return the number of steps that the run takes within its `minutes`, if it has those."""
    if config.minutes is None:
        return config.steps
    return min(config.steps, max(int(60 * config.minutes / seconds_per_step), 1))


def hours(job: PlannedJob) -> float:
    """Estimate the hours of all steps."""
    seconds = step_s(job)
    return num_steps(job.config, seconds) * seconds / 3600


def gpu_hours(job: PlannedJob) -> float:
    """Estimate the GPU-hours of all steps."""
    return allocated_gpus(job.config) * hours(job)


def time_limit_warning(config: RunConfig, seconds_per_step: float) -> str | None:
    """Say what happens at Slurm's time limit, unless the run ends in its first job."""
    cluster = config.cluster
    limit = f"cluster.time_minutes ({cluster.time_minutes})"
    steps_per_job = (60 * cluster.time_minutes - cluster.warning_s) // seconds_per_step
    if not steps_per_job:
        return f"Under Slurm, not even one step ends within {limit}. Raise it."
    jobs = math.ceil(num_steps(config, seconds_per_step) / steps_per_job)
    if jobs == 1:
        return None
    note = f"The run exceeds {limit}, so under Slurm it needs at least {jobs} jobs."
    if jobs > cluster.max_attempts + 1:
        return f"{note} It stops early unless cluster.max_attempts is at least {jobs - 1}."
    how = "requeues itself" if cluster.requeue else "submits a successor (cluster.requeue=false)"
    return f"{note} A job that runs out of time saves a checkpoint and {how}."


def check_budget(job: PlannedJob, budget: float | None) -> None:
    """Raise `ValueError` if there is a budget for a job whose sizes cannot be compared."""
    if budget is not None and (reason := _why_incomparable(job)):
        raise ValueError(f"--budget: does not apply to {reason}")


def cost_advice(job: PlannedJob, best: PlannedJob | None, budget: float | None) -> Iterator[str]:
    """Yield the lines that compare numbers of GPUs, and say what fits in `budget` GPU-hours.

    `best` is the job's `best_fit`.
    """
    if _why_incomparable(job) or not (options := sizes_that_fit(job, best)):
        return
    brief = next((n for n, one in enumerate(options) if hours(one) < BRIEF_HOURS), len(options))
    options = options[: brief + 1]
    if budget is not None:
        options += _larger_within(job, options[-1], budget)
    most = options[-1].config.cluster.nodes
    yield f"The quickest layout for each number of GPUs, on up to {most} node(s):"
    yield f"  {'nodes x GPUs':<14}{'engines':<20}{'hours':>8}{'GPU-hours':>12}"
    for option in options:
        cluster = option.config.cluster
        rollout = option.config.rollout
        size = f"{cluster.nodes} x {cluster.gpus_per_node}"
        engines = f"{rollout.engines} x {rollout.tp}, {rollout.placement}" if rollout else "none"
        cost = f"{tenths(hours(option)):>8}{tenths(gpu_hours(option)):>12}"
        yield f"  {size:<14}{engines:<20}{cost}"
    cheapest = min(options, key=gpu_hours)
    yield _offer("Cheapest", job, cheapest)
    yield _offer("Fastest", job, min(options, key=hours))
    if budget is not None:
        yield from _budget_advice(job, options, budget)
        return
    for short in _shortened(cheapest, [SHORT_LIMIT]):
        if gpu_hours(short) < 0.75 * gpu_hours(cheapest):
            yield _shorter_offer(job, short)


def sizes_that_fit(job: PlannedJob, best: PlannedJob | None) -> list[PlannedJob]:
    """Return the quickest layouts from the fewest GPUs that fit to twice the job's nodes.

    `best` is the one on the job's own nodes. If none fits there, more nodes are tried.
    """
    nodes = job.config.cluster.nodes
    gpus = job.config.cluster.gpus_per_node
    fewer = [(count, gpus) for count in _powers_below(nodes)]
    fewer += [(1, count) for count in _powers_below(gpus)]
    options = [best] if best else []
    for size in fewer if best else ():
        if (option := best_fit(_resized(job, *size))) is None:
            break
        options.insert(0, _with_memory_request(job, option))
    for factor in reversed(_powers_below(MAX_GROWTH)):
        if option := best_fit(_resized(job, 2 * factor * nodes, gpus)):
            return [*options, option]
        if options:
            break
    return options


def _larger_within(job: PlannedJob, largest: PlannedJob, budget: float) -> Iterator[PlannedJob]:
    """Double the nodes until a layout exceeds the budget, or more nodes hardly help."""
    while gpu_hours(largest) <= budget and hours(largest) >= BRIEF_HOURS:
        nodes = 2 * largest.config.cluster.nodes
        larger = best_fit(_resized(job, nodes, job.config.cluster.gpus_per_node))
        if larger is None or MIN_SPEEDUP * hours(larger) > hours(largest):
            return
        yield larger
        largest = larger


def _with_memory_request(job: PlannedJob, option: PlannedJob) -> PlannedJob:
    """Request the host memory that `option` needs, if it gives up the job's whole nodes.

    Otherwise it would get the site's default, which is often a few GiB.
    """
    cluster = option.config.cluster
    is_newly_shared = job.config.cluster.exclusive and not cluster.exclusive
    is_decided = option.host_limit or has_memory_option(cluster) or not cluster.request_memory
    if is_decided or not is_newly_shared:
        return option
    gib = math.ceil(MEMORY_MARGIN * node_memory(option) / GIB)
    cluster = cluster.model_copy(update={"memory_gib": gib})
    config = option.config.model_copy(update={"cluster": cluster})
    return replace(option, config=config, host_limit=requested_memory(cluster))


def _shortened(job: PlannedJob, limits: Sequence[int]) -> Iterator[PlannedJob]:
    """Yield the job with each lower `rollout.max_tokens` that its other settings allow."""
    for limit in (one for one in limits if one < job.lengths.longest):
        assert job.config.rollout is not None
        rollout = job.config.rollout.model_copy(update={"max_tokens": limit})
        config = job.config.model_copy(update={"rollout": rollout})
        if not any(config.contradictions()):
            yield replace(job, config=config, lengths=job.lengths.with_limit(limit))


def _why_incomparable(job: PlannedJob) -> str | None:
    if job.hardware.cores:
        return "a run on CPUs"
    if job.config.minutes is not None:
        return "a run whose `minutes` decide its cost"
    if job.config.cluster.rollout_gpus_per_node:
        return "a heterogeneous job (cluster.rollout_gpus_per_node)"
    return None


def _powers_below(count: int) -> list[int]:
    """Return the powers of two below `count`, largest first."""
    return [1 << exponent for exponent in reversed(range((count - 1).bit_length()))]


def _resized(job: PlannedJob, nodes: int, gpus: int) -> PlannedJob:
    """Return the job on other GPUs, as a start for `best_fit`, which replaces its layout."""
    cluster = job.config.cluster
    size = {"nodes": nodes, "gpus_per_node": gpus, "rollout_nodes": 0}
    if gpus < cluster.gpus_per_node:  # A whole node would cost all of its GPUs.
        size["exclusive"] = False
    cluster = cluster.model_copy(update=size)
    config = job.config.model_copy(update={"cluster": cluster})
    return replace(job, config=config, host_limit=requested_memory(cluster))


def _budget_advice(job: PlannedJob, options: Sequence[PlannedJob], budget: float) -> Iterator[str]:
    """Offer the fastest layout within the budget, or else fewer steps and shorter responses."""
    if affordable := [option for option in options if gpu_hours(option) <= budget]:
        yield _offer(f"Fastest within {budget:g} GPU-hours", job, min(affordable, key=hours))
        return
    cheapest = min(options, key=gpu_hours)
    steps = math.floor(job.config.steps * budget / gpu_hours(cheapest))
    yield (
        f"No layout stays within {budget:g} GPU-hours. In the cheapest, that budget pays for "
        f"{steps} of the {job.config.steps} steps."
    )
    shorter = _shortened(cheapest, SHORT_LIMITS)
    if short := next((one for one in shorter if gpu_hours(one) <= budget), None):
        yield _shorter_offer(job, short)


def _shorter_offer(job: PlannedJob, short: PlannedJob) -> str:
    lengths = short.lengths
    cut = f"{lengths.cut_fraction:.0%} of the responses cut at {lengths.longest:,.0f} tokens"
    return _offer(f"With {cut}, which may cost quality", job, short)


def _offer(title: str, job: PlannedJob, other: PlannedJob) -> str:
    """Describe the cost of `other`, with the overrides that turn `job` into it."""
    changes = " ".join(differences(job, other)) or "no change"
    return f"{title} ({tenths(hours(other))} h, {tenths(gpu_hours(other))} GPU-hours): {changes}"
