"""The memory and disk space that a pipeline needs, which are checked before its first job."""

import logging
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.config.lora import LoraConfig
from megadistill.config.mixed_use import MixedUseConfig
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.fitting import estimate
from megadistill.fitting.calibration import default_tokens
from megadistill.fitting.scratch import scratch_problem
from megadistill.pipelines.context import Context, assumed_context
from megadistill.pipelines.defaults import BLEND_SHARES, LOWER_WEIGHTS
from megadistill.pipelines.fits import fit_host_bytes, fit_scratch_bytes, fit_tokens
from megadistill.pipelines.machine import Machine, TrainingLayout, gpu_of
from megadistill.pipelines.preparation.domain import Domain
from megadistill.pipelines.recover import fit_plan as recover_fit_plan
from megadistill.pipelines.recover import training_plan as recover_plan
from megadistill.pipelines.replanning import is_legacy_work
from megadistill.pipelines.specialize import plan as specialize_plan
from megadistill.pipelines.specialize.refining import RewriterChoice
from megadistill.pipelines.workspace import Workspace
from megadistill.planning.estimate import GIB
from megadistill.preflight import CHECKPOINT_BYTES, WEIGHT_COPIES, num_trained
from megadistill.resolve import resolve

log = logging.getLogger(__name__)

MIN_CONTEXT = 4096
"""The fewest tokens that an engine's KV cache must hold, unless the models take fewer."""
MAX_FITS = recover_fit_plan.ROUNDS + len(LOWER_WEIGHTS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """The modeled peaks of a pipeline, in bytes."""

    disk: float
    """The disk space if no model can be deleted early."""
    fit_device: float = 0.0
    fit_host: float = 0.0
    """The memory of the closed-form fit on a GPU or CPU, and beside that on its node."""
    fit_scratch: float = 0.0
    disk_without_training: float | None = None
    """The disk space with `--method fit`, if that is less."""


def recovery_needs(workspace: Workspace, machine: Machine, general: Domain, *, fits: bool) -> Needs:
    """Estimate the needs of `recover`. Raises `ValueError` if its method cannot run.

    The domain's rows may have to be sampled first, so the general ones stand in for them. Short
    rows make it likeliest that all weights are trained, which needs the most disk space.
    """
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    check_engine(machine)
    if _is_testing(workspace):
        return Needs(disk=0.0)
    stored = workspace.decision("plan", recover_plan.TrainingPlan)
    if stored is not None and workspace.has_finished(f"round-{len(stored.round_steps)}"):
        blends = len(BLEND_SHARES) * _model_bytes(machine)
        return Needs(disk=_used_bytes(workspace.root) + blends)
    context = assumed_context(workspace, machine, general)
    context = replace(context, is_legacy=is_legacy_work(workspace))
    if fits:
        plan = recover_fit_plan.make_plan(config, context, 0.0)
        runs = {name: one for name, one in plan.layouts.items() if not workspace.has_finished(name)}
        return fitting_needs(machine, runs, min(plan.tokens, default_tokens(machine.student)))
    return training_needs(machine, recover_plan.make_plan(config, context, 0.0))


def fitting_needs(
    machine: Machine, runs: Mapping[str, TrainingLayout], tokens: int | None = None
) -> Needs:
    """Estimate the needs of the default method of `recover`, whose runs have these layouts."""
    model = _model_bytes(machine)
    models = (1 + MAX_FITS) * model  # The weight average and the fits.
    if isinstance(machine.config, RecoverConfig) and machine.config.adapter_rank:
        models += model  # The adapter is merged into one for its test.
    untrained = models + len(BLEND_SHARES) * model
    if not runs:
        return _with_fit(machine, Needs(disk=untrained), tokens)
    exports = len(runs) + (recover_fit_plan.SHORT_RUN_NAME in runs)  # It may be repeated once.
    # The rows and the first answers decide whether mixed use or thinking is taught by default.
    exports += len((machine.config.mixed_use or MixedUseConfig()).ways)
    if isinstance(machine.config, RecoverConfig) and machine.config.domain_thinking is not False:
        exports += 1  # The specialist may be taught to think as well.
    largest = max(_run_bytes(machine, layout) for layout in runs.values())
    disk = max(models + (exports - 1) * model + largest, untrained + exports * model)
    return _with_fit(machine, Needs(disk=disk, disk_without_training=untrained), tokens)


def training_needs(machine: Machine, plan: recover_plan.TrainingPlan) -> Needs:
    """Estimate the needs of a method of `recover` that only trains."""
    model = _model_bytes(machine)
    trials = len(plan.rates) if len(plan.rates) > 1 else 0
    is_parallel = machine.config.slurm and machine.config.cluster.separate_jobs
    at_once = trials if is_parallel else min(trials, plan.trials_at_once)
    # Trials keep their checkpoints until all have ended, and each has only one.
    trial = (
        _checkpoint_bytes(machine, plan.trial_layout)
        + (WEIGHT_COPIES if at_once > 1 else 1) * model
    )
    during_trials = max(0, trials - 1) * trial + _run_bytes(machine, plan.trial_layout)
    exports = trials + 2  # CaMOPD's intermediate exports, or else the first round's.
    during_rounds = exports * model + _run_bytes(machine, plan.layout)
    return Needs(disk=len(plan.shares) * model + max(during_trials, during_rounds))


def specialization_needs(context: Context) -> Needs:
    """Estimate the needs of `specialize`. Raises `ValueError` if its method cannot run."""
    machine, workspace = context.machine, context.workspace
    config = workspace.config
    assert isinstance(config, SpecializeConfig)
    check_engine(machine)
    model = _model_bytes(machine)
    if _is_testing(workspace):
        return Needs(disk=0.0)
    plan = workspace.decision("plan", specialize_plan.SpecializationPlan)
    if plan is None or not all(map(workspace.has_finished, plan.layouts)):
        plan = specialize_plan.make_plan(config, context, RewriterChoice(None, ""))
    peaks = [(2 + MAX_FITS) * model] if plan.fit_rounds else []  # SFT's best, and saved blocks.
    for method, layout in plan.layouts.items():
        if workspace.has_finished(method):
            continue
        finalists = 2 if method == "raft" and "sft" in plan.layouts else 0
        peaks.append((finalists + plan.checkpoints - 1) * model + _run_bytes(machine, layout))
    if config.mixed_use is not None and config.mixed_use.enabled:
        kept = len(plan.layouts) + bool(plan.fit_rounds) + len(config.mixed_use.ways) - 1
        peaks += [kept * model + _run_bytes(machine, layout) for layout in plan.layouts.values()]
    needs = Needs(disk=max(peaks, default=0.0))
    return _with_fit(machine, needs) if plan.fit_rounds else needs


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
        if needs.disk_without_training is not None:
            advice += f" With --method fit, {needs.disk_without_training / GIB:.1f} GiB are enough."
        return (
            f"--output: {free / GIB:.1f} GiB are free at {folder}, but the models and checkpoints "
            f"need up to {needed / GIB:.1f} GiB. {advice}"
        )
    return None


def memory_problem(machine: Machine, needs: Needs) -> str | None:
    """Return why the fit does not fit in memory, or None."""
    config = machine.config
    other = "average" if isinstance(config, RecoverConfig) else "sft"
    if machine.on_gpu and needs.fit_device > machine.hardware.memory:
        return (
            f"--gpus: the fit needs {needs.fit_device / GIB:.0f} GiB on each GPU, which is more "
            f"than {gpu_of(config)} has. Use larger GPUs, or --method {other}."
        )
    needed = needs.fit_host + (0.0 if machine.on_gpu else needs.fit_device)
    if (limit := machine.host_limit) is not None and needed > limit.num_bytes:
        fewest = needed - needs.fit_host + fit_host_bytes(machine, fit_tokens(machine, effort=0.0))
        remedy = f"--method {other} if there is memory for training"
        if isinstance(config, RecoverConfig) and fewest <= limit.num_bytes:
            remedy = "a short --minutes, which makes the fit read fewer tokens"
        return (
            f"The fit needs {needed / GIB:.0f} GiB of host memory, but {limit}. Use more memory, "
            f"or {remedy}."
        )
    return None


def _is_testing(workspace: Workspace) -> bool:
    """Return whether all models have been made."""
    return (workspace.root / "stages" / "test").exists()


def _with_fit(machine: Machine, needs: Needs, tokens: int | None = None) -> Needs:
    spec = machine.student
    chunk_tokens = estimate.CHUNK_TOKENS["cuda" if machine.on_gpu else "cpu"]
    return replace(
        needs,
        fit_device=estimate.device_bytes(spec, 2, chunk_tokens, gpu=machine.on_gpu),
        fit_host=fit_host_bytes(machine, tokens or default_tokens(spec)),
        fit_scratch=fit_scratch_bytes(machine, tokens or default_tokens(spec)),
    )


def _model_bytes(machine: Machine) -> float:
    """Return the size of one more model, which may be wider than training's and have a wrapper."""
    config = machine.config
    name = config.specialist if isinstance(config, RecoverConfig) else config.base
    files = resolve("model", name, files=["config.json"]).glob("*.safetensors")
    return max(sum(file.stat().st_size for file in files), _weight_bytes(machine))


def _weight_bytes(machine: Machine) -> float:
    return machine.student.num_parameters * (2 if machine.training_precision == "bf16" else 4)


def _checkpoint_bytes(machine: Machine, layout: TrainingLayout) -> float:
    lora = LoraConfig(**layout.overrides["student.lora"]) if layout.has_adapters else None
    return CHECKPOINT_BYTES * num_trained(machine.student, lora)


def _run_bytes(machine: Machine, layout: TrainingLayout) -> float:
    """Return the space that a run asks for: one checkpoint, the next, and copies of the weights."""
    return 2 * _checkpoint_bytes(machine, layout) + WEIGHT_COPIES * _weight_bytes(machine)


def _used_bytes(root: Path) -> int:
    files = (file for name in ("models", "runs") for file in (root / name).rglob("*"))
    return sum(file.stat().st_size for file in files if file.is_file())
