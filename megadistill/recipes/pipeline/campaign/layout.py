"""Lets `plan` choose a run's layout, with LoRA adapters if all weights need too much memory."""

from collections.abc import Iterator
from dataclasses import replace

from megadistill.config import RunConfig, parse
from megadistill.config.loading import apply_overrides
from megadistill.models.architectures.shapes import lora_targets
from megadistill.recipes.pipeline.campaign.plan import Plan, Tree
from megadistill.recipes.pipeline.inputs.model_pair import spec_of
from megadistill.trainer.planning.estimate import PlannedJob
from megadistill.trainer.planning.gpus import local_gpu
from megadistill.trainer.planning.host import host_problems
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.planning.suggest import best_fit, differences, problems

LORA_RANKS = (64, 16)
LORA_ALPHA = 64
"""With the same `alpha`, a learning rate is assumed to suit both ranks."""
LORA_FACTOR = 10
"""The learning rate of adapters, relative to that of all weights."""
ADDED_TOKENS = 64
"""The mean length of a context."""
COLOCATED = {"rollout.placement": "colocated", "rollout.weight_sync": "broadcast"}
LAYOUT_KEYS = (
    "batch.micro_batch_tokens",
    "cluster",
    "parallel",
    "rollout.engines",
    "rollout.memory_fraction",
    "rollout.placement",
    "rollout.weight_sync",
    "rollout.tp",
    "student.offload",
)


def with_layout(plan: Plan, tree: Tree, *, has_begun: bool = False) -> tuple[Tree, PlannedJob]:
    """Give a run the fastest layout that fits in memory. Raises `ValueError` if none does."""
    config = plan.config
    cluster = config.cluster
    tree = apply_overrides(tree, {})
    for section, _, name in (key.rpartition(".") for key in LAYOUT_KEYS):
        (tree.get(section, {}) if section else tree).pop(name, None)
    size: Tree = {"cluster": {"nodes": cluster.nodes, "gpus_per_node": cluster.gpus_per_node}}
    if "rollout" in tree and config.on_gpu:
        size |= COLOCATED | {"rollout.engines": cluster.nodes * cluster.gpus_per_node}
    tree = apply_overrides(tree, size)
    for student in [{}] if has_begun else _students(plan, tree):
        for offload in ({}, {"student.offload": True})[
            : 1 + (config.on_gpu and "rollout" not in tree)
        ]:
            candidate = apply_overrides(tree, student | offload)
            job = _job(plan, candidate)
            if (best := best_fit(job)) is not None:
                return apply_overrides(candidate, differences(job, best)), best
    advice = "Raise --gpus or --nodes, or use --method fit, which needs far less memory."
    reasons = " ".join([*problems(job), *host_problems(job), advice])
    raise ValueError(f"Training does not fit in memory. {reasons}")


def _students(plan: Plan, tree: Tree) -> Iterator[Tree]:
    """Yield the settings for training all weights, and then those of ever smaller adapters."""
    config = plan.config
    if not config.train_lora:
        # At a large model's learning rate, bf16 would round most updates away.
        yield {"optimizer.rounding": "stochastic"} if config.on_gpu else {}
    is_given = config.learning_rate or plan.mixed_use.learning_rate
    rate = float(f"{tree['optimizer']['lr'] * (1 if is_given else LORA_FACTOR):.2e}")
    targets = [*lora_targets(spec_of(config.student))]
    for rank in LORA_RANKS:
        lora = {"rank": rank, "alpha": LORA_ALPHA, "targets": targets}
        yield {"student.lora": lora, "optimizer.lr": rate}


def _job(plan: Plan, tree: Tree) -> PlannedJob:
    """Describe a run whose student and rows need not exist yet."""
    config, rows = plan.config, plan.rows
    site = config.cluster.model_dump(mode="json", exclude_defaults=True)
    run = parse(RunConfig, apply_overrides({"cluster": site}, tree))
    existing = run.student.model_copy(update={"path": config.student})
    job = make_job(run.model_copy(update={"student": existing}))
    lengths = replace(
        job.lengths,
        prompt=rows.prompt.mean + ADDED_TOKENS,
        prefix=rows.shared_tokens,
        answer=rows.answer.mean,
        response=job.lengths.response or rows.answer.mean,
        longest=max(
            job.lengths.longest, min(rows.answer.longest, plan.context - plan.prompt_tokens)
        ),
        longest_prompt=min(rows.prompt.longest, plan.prompt_tokens),
    )
    hardware = job.hardware
    if config.on_gpu and not config.slurm:
        hardware = local_gpu(config.cluster).hardware
    elif config.slurm and hardware.cores and config.cluster.cpus_per_node:
        hardware = replace(hardware, cores=config.cluster.cpus_per_node)
    origin = f"Planning for prompts of {lengths.prompt:,.0f} tokens"
    origin += f" and answers of {lengths.answer:,.0f}."
    return replace(job, config=run, lengths=lengths, hardware=hardware, origins=[origin])
