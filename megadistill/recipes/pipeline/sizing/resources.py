"""The memory and disk space that a pipeline needs, which are checked before its first job."""

import logging
import math
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.config.lora import LoraConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit import estimate
from megadistill.recipes.fit.scratch import scratch_problem
from megadistill.recipes.fit.supported import architecture_problem
from megadistill.recipes.pipeline.hardware.machine import ADAPTERS, Machine, gpu_of
from megadistill.recipes.pipeline.hardware.sites import PLAN
from megadistill.recipes.pipeline.mixture.composition import ABILITIES, THINKING
from megadistill.recipes.pipeline.presets import Preset
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.budget import log_once, overrun_warning, size_warning
from megadistill.recipes.pipeline.sizing.durations import KEPT_PER_RUN
from megadistill.recipes.pipeline.sizing.fit_sizes import (
    fit_host_bytes,
    fit_scratch_bytes,
    fit_tokens,
)
from megadistill.recipes.pipeline.sizing.long_rows import check_lengths
from megadistill.recipes.pipeline.sizing.plan import Plan, RunPlan
from megadistill.recipes.pipeline.sizing.planner import make_plan, moved_plan
from megadistill.trainer.planning.estimate import GIB
from megadistill.trainer.preflight import CHECKPOINT_BYTES, num_trained

log = logging.getLogger(__name__)

MIN_CONTEXT = 4096
"""The fewest tokens that an engine's KV cache must hold, unless the models take fewer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """The estimated peak memory and disk use of a pipeline, in bytes."""

    disk: float
    fit_device: float = 0.0
    """The fit's working memory on each GPU, or on the CPU."""
    fit_host: float = 0.0
    """The fit's additional host memory on each node."""
    fit_scratch: float = 0.0
    disk_without_training: float | None = None
    """The disk space with `--method fit`, if that is less."""
    disk_with_lora: float = math.inf
    """The disk space with `train_lora`."""


def check_feasibility(context: Context, preset: Preset, before_s: float = 0.0) -> None:
    """Raise `ValueError` if the work cannot run on this hardware, and warn if time is too short.

    `before_s` is the duration of the phases that precede the plan's.
    """
    if preset.needs_fit and (problem := architecture_problem(context.machine.base)):
        raise ValueError(f"method: {problem} Use another method.")
    workspace = context.workspace
    if (stored := workspace.decision(PLAN, Plan)) is not None:
        plan = moved_plan(context, preset, stored, 0.0)
    else:
        check_lengths(context)
        plan = make_plan(context, preset, before_s)
        config = workspace.config
        log_once(workspace, "size", size_warning(config.minutes, plan.reliable_s), plan.reliable_s)
        needed_s = before_s + plan.budgeted_s
        log_once(workspace, "overrun", overrun_warning(config, needed_s), needed_s)
    check_resources(context.machine, needs_of(context, plan))
    if not plan.runs and plan.left_out:
        log.warning("Nothing will be trained on this hardware. %s", plan.memory_problem)


def needs_of(context: Context, plan: Plan) -> Needs:
    """Estimate the needs of a plan's unfinished work."""
    machine = context.machine
    workspace = context.workspace
    config = machine.config
    model = _model_bytes(machine)
    is_recovery = isinstance(config, RecoverConfig)
    has_adapter = isinstance(config, RecoverConfig) and config.adapter_rank is not None
    others = (plan.average_share is not None) + has_adapter  # An adapter is merged for its test.
    fits = plan.start == "fit" and not workspace.has_output("fit")
    disk = (others + (plan.start == "fit")) * model
    saved = fits * model  # A fit saves its blocks before it writes the model.
    can_only_fit = is_recovery and plan.runs and plan.start == "fit"
    untrained = (others + 2) * model if can_only_fit else None
    needs = Needs(
        disk=disk + max(saved, _training_disk(context, plan, with_lora=False)),
        disk_with_lora=disk + max(saved, _training_disk(context, plan, with_lora=True)),
        disk_without_training=untrained,
    )
    return _with_fit(context, needs, plan.fit_tokens) if fits or has_adapter else needs


def check_engine(machine: Machine) -> None:
    """Raise `ValueError` if the models cannot be sampled on this hardware."""
    config = machine.config
    weights_gib = machine.weight_bytes / GIB
    if not machine.on_gpu:
        needed = machine.weight_bytes + 2 * machine.hardware.process_bytes
        if not config.slurm and needed > machine.hardware.memory:
            raise ValueError(
                f"The model's weights take {weights_gib:.0f} GiB in {machine.precision}, and do "
                f"not fit in this machine's {machine.hardware.memory / GIB:.0f} GiB. Use GPUs."
            )
        return
    gpu = gpu_of(config)
    if not gpu.has_bf16:
        raise ValueError(
            f"--gpus: {gpu.name} has no bf16, which needs a GPU of the Ampere generation or a "
            "later one. Use other GPUs, or pass --gpus 0."
        )
    if config.fp8 and not gpu.may_have_fp8:
        raise ValueError(
            f"--fp8: needs GPUs of the Hopper generation or a later one, but found {gpu.name}. Use "
            "other GPUs, or add fp8=null."
        )
    if machine.max_context < min(MIN_CONTEXT, machine.max_positions):
        raise ValueError(
            f"--gpus: the model's {weights_gib:.0f} GiB of weights and a KV cache do not fit on "
            f"{machine.engine.tp} x {gpu}. Use more or larger GPUs on each node. If the memory is "
            "wrong, set cluster.gpu_memory_gb."
        )


def check_resources(machine: Machine, needs: Needs) -> None:
    """Raise `ValueError` if the fit's memory or the disk space is too small."""
    config = machine.config
    if machine.on_gpu and (assumption := gpu_of(config).assumption):
        log.warning("%s", assumption)
    if problem := memory_problem(machine, needs):
        raise ValueError(problem)
    if not config.slurm and (problem := scratch_problem(needs.fit_scratch)):
        raise ValueError(problem)
    if problem := disk_problem(config.root, needs):
        raise ValueError(problem)


def disk_problem(root: Path, needs: Needs) -> str | None:
    """Return why the output directory has too little space, or None."""
    folder = next(folder for folder in (root, *root.parents) if folder.exists())
    free = shutil.disk_usage(folder).free
    needed = needs.disk - _used_bytes(root)
    if free < needed:
        advice = "Free some space, or choose another directory."
        if needs.disk_with_lora < needs.disk:
            lora_gib = needs.disk_with_lora / GIB
            advice += f" With train_lora=true, in a new --output, {lora_gib:.1f} GiB are enough."
        if needs.disk_without_training is not None:
            advice += f" With --method fit, {needs.disk_without_training / GIB:.1f} GiB are enough."
        return (
            f"--output: {free / GIB:.1f} GiB are free at {folder}, but the models and checkpoints "
            f"need up to {needed / GIB:.1f} GiB. {advice}"
        )
    return None


def memory_problem(machine: Machine, needs: Needs) -> str | None:
    """Return why there is too little memory for the fit, or None."""
    config = machine.config
    other = "average" if isinstance(config, RecoverConfig) else "sft"
    if machine.on_gpu and needs.fit_device > machine.hardware.memory:
        return (
            f"--gpus: the fit needs {needs.fit_device / GIB:.0f} GiB on each GPU, which is more "
            f"than {gpu_of(config)} has. Use larger GPUs, or --method {other}."
        )
    needed = needs.fit_host + (0.0 if machine.on_gpu else needs.fit_device)
    if (limit := machine.host_limit) is not None and needed > limit.num_bytes:
        fewest = needed - needs.fit_host + fit_host_bytes(machine, fit_tokens(machine, scale=0.0))
        remedy = f"--method {other} if there is memory for training"
        if isinstance(config, RecoverConfig) and fewest <= limit.num_bytes:
            remedy = "a short --minutes, which makes the fit read fewer tokens"
        return (
            f"The fit needs {needed / GIB:.0f} GiB of host memory, but {limit}. Use more memory, "
            f"or {remedy}."
        )
    return None


def _training_disk(context: Context, plan: Plan, *, with_lora: bool) -> float:
    """Return the most space that the unfinished runs take at any time."""
    machine = context.machine
    model = _model_bytes(machine)
    held = peak = 0.0
    for name, run in plan.runs.items():
        if context.workspace.has_finished(name):
            continue
        settings = (ADAPTERS if with_lora else {}) | run.layout.overrides
        lora = LoraConfig(**settings["student.lora"]) if "student.lora" in settings else None
        checkpoint = CHECKPOINT_BYTES * num_trained(machine.student, lora)
        kept = _kept_steps(machine, plan, run) * model
        # A checkpoint and the best steps as of then stay until the next checkpoint is complete.
        peak = max(peak, held + 2 * (checkpoint + kept) + model)
        held += kept + model + run.is_timed * checkpoint
    return peak


def _kept_steps(machine: Machine, plan: Plan, run: RunPlan) -> int:
    """Count the models that a run may keep: the best overall, and the best by each loss."""
    if plan.mixture is None or run.batch_size:
        return KEPT_PER_RUN + 1
    if machine.on_gpu:
        return KEPT_PER_RUN
    # The disk is checked before the models have shown whether they need these two parts.
    return 1 + len({*plan.mixture.recipe.rows, ABILITIES, THINKING})


def _with_fit(context: Context, needs: Needs, tokens: int) -> Needs:
    machine = context.machine
    spec = machine.student
    chunk_tokens = estimate.CHUNK_TOKENS["cuda" if machine.on_gpu else "cpu"]
    chunk_tokens = max(chunk_tokens, context.longest_prompt)
    return replace(
        needs,
        fit_device=estimate.device_bytes(spec, 2, chunk_tokens, gpu=machine.on_gpu),
        fit_host=fit_host_bytes(machine, tokens),
        fit_scratch=fit_scratch_bytes(machine, tokens),
    )


def _model_bytes(machine: Machine) -> float:
    """Return a model's size on disk. Its files may have wider dtypes or extra tensors."""
    config = machine.config
    name = config.specialist if isinstance(config, RecoverConfig) else config.base
    files = resolve_model(name, files=["config.json"]).glob("*.safetensors")
    return max(sum(file.stat().st_size for file in files), _weight_bytes(machine))


def _weight_bytes(machine: Machine) -> float:
    return machine.student.num_parameters * (2 if machine.training_precision == "bf16" else 4)


def _used_bytes(root: Path) -> int:
    files = (file for name in ("models", "runs") for file in (root / name).rglob("*"))
    return sum(file.stat().st_size for file in files if file.is_file())
