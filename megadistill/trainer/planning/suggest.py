"""Find what does not fit in memory, and search all candidate layouts for the fastest that does."""

import json
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import Literal

from megadistill.config import RunConfig
from megadistill.config.auto_layout import COLOCATED_FRACTION, DERIVED
from megadistill.config.rollout import RolloutConfig
from megadistill.config.schema import ParallelConfig
from megadistill.inference.backend.gpu_cache import ENGINE_BYTES
from megadistill.inference.weight_sync.memory import sync_problems
from megadistill.launch.layout import layout
from megadistill.launch.rundir import leaves
from megadistill.models.architectures.parallel_checks import parallel_problems, precision_problems
from megadistill.trainer.planning.estimate import (
    GIB,
    PlannedJob,
    cache_tokens,
    free_beside_engine,
    step_seconds,
    trainer_memory,
)
from megadistill.trainer.planning.host import (
    batch_memory,
    engine_memory,
    host_problems,
    server_memory,
)
from megadistill.trainer.planning.served import served_problems
from megadistill.trainer.preflight import engine_problems

ADVICE = {
    "activations": (
        "Set parallel.recompute, raise parallel.cp if the model supports it, or lower "
        "batch.micro_batch_tokens if it exceeds the longest sequence."
    ),
    "optimizer": "Add trainer ranks, over which it is sharded.",
    "rollouts": "Lower batch.size or rollout.max_tokens.",
}
"""How to reduce a trainer's memory, by its largest part."""
DEFAULT_ADVICE = "Raise parallel.tp or parallel.pp."
EXPERT_ADVICE = "Raise parallel.ep, parallel.tp or parallel.pp."
SIZES = (1, 2, 4, 8)
WIDE_SIZES = (16, 32, 64)
"""The expert-parallel sizes for a model that fits in no other way. Their traffic is not modeled."""
OTHER_DEPTHS = (3, 6, 12, 16)
"""The pipeline sizes that are tried last. Most suit trainers on three quarters of the nodes."""
RECOMPUTE: tuple[Literal["none", "selective", "full"], ...] = ("none", "selective", "full")
MICRO_BATCHES = (32768, 8192, 2048)
"""The sizes to try on GPUs. CPUs use only the smallest, to save memory."""
MEMORY_FRACTIONS = (0.9, 0.75, 0.6, 0.45, 0.3)
"""The engines' shares of a GPU's memory to try, if no layout fits with the configured share."""
CONTEXT = 8192
"""The minimum sequence length per context-parallel rank. Shorter sequences are not split."""


def problems(job: PlannedJob) -> list[str]:
    """Describe everything that does not fit on its device, with the settings that would help."""
    messages = list(served_problems(job))
    parts = trainer_memory(job)
    hardware = job.hardware
    if hardware.cores:
        parts["rollouts"] = sum(batch_memory(job).values())
    needed = sum(parts.values())
    available = hardware.memory
    rollout = job.config.rollout
    if rollout is not None:
        messages += engine_problems(job.student, rollout.tp)
        tokens = cache_tokens(job)
        context = job.lengths.longest_row
        if tokens < context:
            messages.append(
                f"An engine's KV cache holds {max(0, tokens):,.0f} tokens, but one sequence needs "
                f"{context:,.0f}. Raise rollout.tp or rollout.memory_fraction (on CPU, "
                "rollout.kv_cache_gib)."
            )
        if hardware.cores:  # all processes share the machine's memory
            available -= rollout.engines * engine_memory(job) + sum(server_memory(job))
        elif rollout.placement == "colocated":  # trainers and engines take turns on each GPU
            available -= ENGINE_BYTES
            held = sum(parts[name] for name in ("weights", "optimizer", "other"))
            if held > (remaining := free_beside_engine(job)[0]):
                messages.append(
                    f"A trainer keeps {held / GIB:.1f} GiB while the engines sample, but they "
                    f"leave only {remaining / GIB:.1f} GiB free. Lower rollout.memory_fraction."
                )
        else:
            messages += sync_problems(job.student, job.config, hardware.memory)
    if hardware.cores:
        available /= job.layout.trainer_world
    if needed > available:
        largest = max(parts, key=lambda part: parts[part])
        advice = ADVICE.get(largest, EXPERT_ADVICE if job.student.mixture else DEFAULT_ADVICE)
        messages.append(
            f"A trainer needs {needed / GIB:.1f} GiB but has {available / GIB:.1f} GiB, and the "
            f"largest part is {largest}. {advice}"
        )
    return messages


def quickest(job: PlannedJob) -> PlannedJob | None:
    """Return the run in the layout with the shortest estimated step, or None if no layout fits."""
    has_experts = any(spec.mixture for spec in job.specs.values())
    expert_sizes = (SIZES, *zip(WIDE_SIZES)) if has_experts else [(1,)]
    for pps, eps in product((SIZES, OTHER_DEPTHS), expert_sizes):
        fitting = _fitting(_candidates(job, pps, eps))
        for candidate in sorted(fitting, key=step_s):
            if not any(candidate.config.contradictions()):  # This is slow, so it comes last.
                return candidate
    return None


def best_fit(job: PlannedJob) -> PlannedJob | None:
    """Return the quickest layout on the job's nodes, with colocated or with separate engines."""
    found = (_with_any_fraction(replace(job, config=one)) for one in _either_placement(job))
    return min(filter(None, found), key=step_s, default=None)


def step_s(job: PlannedJob) -> float:
    """Estimate the seconds of a whole step."""
    return sum(step_seconds(job).values())


def differences(job: PlannedJob, other: PlannedJob) -> list[str]:
    """Return the command-line overrides that turn `job` into `other`.

    On GPUs they include all `DERIVED` settings, so that `auto_layout` does not recompute them.
    """
    old, new = (leaves(each.config.model_dump(mode="json")) for each in (job, other))
    keys = {key for key, value in new.items() if value != old[key]}
    if keys and not job.hardware.cores:
        keys |= {f"{section}.{key}" for section, names in DERIVED.items() for key in names}
    return [f"{key}={json.dumps(value).strip('"')}" for key, value in new.items() if key in keys]


def _either_placement(job: PlannedJob) -> Iterator[RunConfig]:
    """Yield the job's config, and then the same with its engines colocated or no longer so."""
    config = job.config
    rollout = config.rollout
    yield config
    if rollout is None or job.hardware.cores or config.cluster.rollout_gpus_per_node:
        return
    cluster = config.cluster.model_copy(update={"rollout_nodes": 0})
    config = config.model_copy(update={"cluster": cluster})
    if rollout.placement != "colocated":
        if not rollout.max_staleness:
            shared = {"memory_fraction": COLOCATED_FRACTION, "weight_sync": "broadcast"}
            yield _with_rollout(config, placement="colocated", **shared)
    elif config.algorithm.needs_rollouts:  # Otherwise, separate engines would idle after startup.
        fraction = RolloutConfig().memory_fraction
        yield _with_rollout(
            config, placement="dedicated", memory_fraction=fraction, weight_sync="auto"
        )


def _with_any_fraction(job: PlannedJob) -> PlannedJob | None:
    """Return the quickest layout, changing `rollout.memory_fraction` only if none fits with it."""
    best = quickest(job)
    if best is not None or job.config.rollout is None or job.hardware.cores:
        return best
    configs = (_with_rollout(job.config, memory_fraction=share) for share in MEMORY_FRACTIONS)
    return next(filter(None, (quickest(replace(job, config=one)) for one in configs)), None)


def _fitting(candidates: Iterable[PlannedJob]) -> Iterator[PlannedJob]:
    """Yield the candidates that fit, except those that only recompute more than an earlier one."""
    seen = set()
    for job in candidates:
        config = job.config
        parallel = config.parallel
        rollout = config.rollout
        engines = rollout and (rollout.placement, rollout.engines, rollout.tp)
        trainers = (parallel.tp, parallel.pp, parallel.cp, parallel.ep, parallel.dp)
        key = (engines, trainers, config.batch.micro_batch_tokens)
        if key not in seen and not (problems(job) or host_problems(job)):
            seen.add(key)
            yield job


def _candidates(job: PlannedJob, pps: Sequence[int], eps: Sequence[int]) -> Iterator[PlannedJob]:
    """Yield every plausible layout, simplest first, so that the simplest wins a tie."""
    nodes = job.config.cluster.nodes
    gpus = 0 if job.hardware.cores else job.config.cluster.gpus_per_node
    supported = [
        parallel
        for parallel in _parallel_configs(job, pps, eps)
        if not any(_model_problems(job, parallel, gpu=gpus > 0))
    ]
    for placed in _placements(job.config, nodes * job.hardware.cores, gpus):
        for parallel in supported:
            config = placed.model_copy(update={"parallel": parallel})
            try:
                candidate_layout = layout(config, nodes, gpus)
            except ValueError:  # sizes that do not divide the GPUs
                continue
            for tokens in MICRO_BATCHES if gpus else MICRO_BATCHES[-1:]:
                batch = config.batch.model_copy(update={"micro_batch_tokens": tokens})
                chosen = config.model_copy(update={"batch": batch})
                yield replace(job, config=chosen, layout=candidate_layout)


def _model_problems(job: PlannedJob, parallel: ParallelConfig, *, gpu: bool) -> Iterator[str]:
    """Yield the reasons why a model in the trainer cannot run in this layout at its precision."""
    config = job.config
    teachers = [(config.teachers[name], spec) for name, spec in job.teachers.items()]
    for model, spec in [(config.student, job.student), *teachers]:
        yield from parallel_problems(spec, parallel, gpu=gpu)
        yield from precision_problems(spec, model.precision or config.precision, parallel.tp)


def _placements(config: RunConfig, cores: int, gpus: int) -> Iterator[RunConfig]:
    """Yield configs that give the engines various shares of the cores, GPUs or nodes."""
    rollout = config.rollout
    nodes = config.cluster.nodes
    if rollout is None:
        yield config
        return
    if cores:
        for engines in process_counts(cores):
            yield _with_rollout(config, engines=engines, threads=1)
        return
    for tp in (size for size in SIZES if size <= gpus):
        if rollout.placement == "colocated":
            yield _with_rollout(config, engines=_engines(config, nodes, gpus, tp), tp=tp)
        elif nodes == 1:
            for engine_gpus in {gpus // 4, gpus // 2, 3 * gpus // 4} - {0}:
                if engine_gpus // tp:
                    yield _with_rollout(config, engines=engine_gpus // tp, tp=tp, placement="split")
        else:
            yield from _node_placements(config, tp, gpus)


def _node_placements(config: RunConfig, tp: int, gpus: int) -> Iterator[RunConfig]:
    """Yield configs that divide several nodes between trainers and engines of `tp` GPUs."""
    assert config.rollout is not None
    nodes = config.cluster.nodes
    for engine_nodes in {nodes // 4, nodes // 2, 3 * nodes // 4} - {0}:
        engines = _engines(config, engine_nodes, gpus, tp)
        placed = _with_rollout(config, engines=engines, tp=tp, placement="dedicated")
        cluster = placed.cluster.model_copy(update={"rollout_nodes": engine_nodes})
        yield placed.model_copy(update={"cluster": cluster})
    if config.rollout.max_staleness:  # The slower side sets the pace, so half nodes matter.
        for eighths in (3, 5):
            if engines := nodes * gpus * eighths // 8 // tp:
                yield _with_rollout(config, engines=engines, tp=tp, placement="split")


def _engines(config: RunConfig, nodes: int, gpus: int, tp: int) -> int:
    """Count the engines for the GPUs that served teachers leave. `layout` rejects a full node."""
    served = sum(server.tp for _, server in config.teacher_servers)
    return max(nodes * (gpus // tp) - math.ceil(served / tp), 1)


def _with_rollout(config: RunConfig, **changes: object) -> RunConfig:
    assert config.rollout is not None
    return config.model_copy(update={"rollout": config.rollout.model_copy(update=changes)})


def process_counts(cores: int) -> list[int]:
    """Return the process counts to try: a few small ones, and eighths of the cores.

    The list is short because every trainer count is combined with every engine count.
    """
    eighths = {cores * part // 8 for part in range(1, 9)}
    return sorted({size for size in SIZES if size <= cores} | eighths - {0})


def _parallel_configs(
    job: PlannedJob, pps: Sequence[int], eps: Sequence[int]
) -> Iterator[ParallelConfig]:
    unchanged = job.config.parallel.model_dump(include={"threads", "keep_heap"})
    if cores := job.hardware.cores * job.config.cluster.nodes:
        yield from (
            ParallelConfig.model_validate(unchanged | {"dp": dp, "threads": 1})
            for dp in process_counts(cores)
        )
        return
    longest = job.lengths.longest_row
    cps = [size for size in SIZES if size == 1 or size * CONTEXT <= longest]
    for recompute, cp, pp, tp, ep in product(RECOMPUTE, cps, pps, SIZES, eps):
        yield ParallelConfig(
            tp=tp, pp=pp, cp=cp, ep=ep, sequence_parallel=tp > 1, recompute=recompute, **unchanged
        )
