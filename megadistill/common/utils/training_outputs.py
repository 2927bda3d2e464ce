"""Recognizes the output directories of other trainers that are easily mistaken for a model."""

import re
from collections.abc import Iterable
from pathlib import Path, PureWindowsPath

from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, optional_settings
from megadistill.common.utils.sharded_outputs import shard_problem

VERL_ADAPTER = "lora_adapter"
"""The subdirectory in which verl saves an adapter."""
TINKER_DOWNLOAD = (
    "Download it with `tinker_cookbook.weights.download(tinker_path=..., output_dir=...)`, and "
    "pass that directory as ADAPTER::BASE."
)
_WEIGHTS = ("*model*.safetensors*", "*model*.bin", "consolidated*")
_SHARDS = ("shard-", "pytorch_model_fsdp")
"""Prefixes of the files that match `_WEIGHTS`, but need a conversion."""
_CHECKPOINT = re.compile(r"(?:checkpoint[-_]|global_step_|iter_|(?:epoch_\d+_)?step[-_])(\d+)")
"""The step directories of Trainer and accelerate, verl, Megatron and slime, and NeMo."""
_INNER = (
    *("actor", "policy", "weights", "model", "pytorch_model_fsdp_0"),
    *(VERL_ADAPTER, "huggingface", "adapter", "consolidated"),
)
"""The subdirectories that lead from a step directory to its weights."""
_CRITICS = {"critic": "actor", "value": "policy"}
"""The directories of the value model and the language model, in verl and in NeMo RL."""
_MAX_DEPTH = 6
_MLX_KEYS = {"lora_parameters", "fine_tune_type", "lora_layers"}


def output_problem(directory: Path) -> str | None:
    """Say what to pass instead of a trainer's output, as a clause, or return None."""
    # A config proves nothing, because Axolotl saves it before the first step.
    if _has_weights(directory):
        return None
    return (
        _critic_problem(directory)
        or _mlx_problem(directory)
        or _tinker_problem(directory)
        or _step_problem(directory)
        or _checkpoints_problem(directory)
    )


def enclosing_problem(directory: Path) -> str | None:
    """Say how to get the weights for the config and tokenizer that verl saves beside its shards."""
    real = directory.resolve()
    parents = real.parents[:2] if real.name in ("huggingface", "model") else ()
    problems = ((parent, shard_problem(parent)) for parent in reversed(parents))
    return next((f"{parent} {problem}" for parent, problem in problems if problem), None)


def inner_adapters(directory: Path) -> list[Path]:
    """List the subdirectories that hold an adapter, except for a trainer's checkpoints."""
    found = sorted(file.parent for file in directory.glob(f"[!.]*/{ADAPTER_CONFIG}"))
    return [
        path
        for path in found
        if (path / ADAPTER_WEIGHTS).is_file() and not _CHECKPOINT.fullmatch(path.name)
    ]


def _has_weights(directory: Path) -> bool:
    files = (file for pattern in _WEIGHTS for file in directory.glob(pattern))
    return any(not file.is_dir() and not file.name.startswith(_SHARDS) for file in files)


def _critic_problem(directory: Path) -> str | None:
    if (
        directory.name in _CRITICS
        and (policy := directory.parent / _CRITICS[directory.name]).is_dir()
    ):
        return f"holds the value model of a run. Its language model is in {policy}."
    return None


def _tinker_problem(directory: Path) -> str | None:
    if not (directory / "checkpoints.jsonl").is_file():
        return None
    return f"holds a Tinker run's log, whose checkpoints.jsonl names the adapter. {TINKER_DOWNLOAD}"


def _step_problem(directory: Path) -> str | None:
    """Describe the model that a step directory holds further down, or its shards."""
    folders = _with_inner(directory)
    # verl saves the shards even if it also saves a model or an adapter.
    if models := [folder for folder in folders if _has_weights(folder)]:
        best = max(models, key=lambda folder: (folder / ADAPTER_CONFIG).is_file())
        return f"holds its weights in a subdirectory. Pass {best} instead."
    for folder in folders:
        if problem := shard_problem(folder):
            return problem if folder == directory else f"holds no model itself. {folder} {problem}"
    return None


def _with_inner(directory: Path, depth: int = 0) -> list[Path]:
    """List a directory and the subdirectories that may hold its weights, from the top down."""
    inner = [directory / name for name in _INNER] if depth < _MAX_DEPTH else []
    if directory.name == "weights":  # NeMo RL's Megatron backend
        inner += sorted(directory.glob("iter_*"))[-1:]
    return [
        directory,
        *(one for top in inner if top.is_dir() for one in _with_inner(top, depth + 1)),
    ]


def _mlx_problem(directory: Path) -> str | None:
    settings = optional_settings(directory / "adapter_config.json")
    has_file = any((directory / f"adapters.{end}").exists() for end in ("safetensors", "npz"))
    if "peft_type" in settings or not (has_file or settings.keys() & _MLX_KEYS):
        return None
    base = shell_word(str(settings.get("model") or "BASE"))
    return (
        "is an MLX adapter, but only peft's format is read. Fuse it with `mlx_lm.fuse --model "
        f"{base} --adapter-path {shell_word(directory)} --save-path fused --dequantize`, and pass "
        "`fused` instead."
    )


def _checkpoints_problem(directory: Path) -> str | None:
    # ms-swift puts each run into a folder of its own.
    steps = _steps(directory.glob("*")) or _steps(directory.glob("*/checkpoint[-_]*"))
    if not steps:
        return None
    ranks = {one: (one.parent.stat().st_mtime, step) for one, step in steps.items()}
    newest_first = sorted(steps, key=ranks.__getitem__, reverse=True)
    saved = (one for one in newest_first if _has_weights(one) or _step_problem(one))
    latest = next(saved, newest_first[0])
    if not _has_weights(latest) and (inside := _step_problem(latest)):
        return f"holds a trainer's checkpoints, but no final model. The latest, {latest}, {inside}"
    problem = f"holds a trainer's checkpoints, but no final model. Pass the latest one, {latest}"
    recorded = optional_settings(latest / "trainer_state.json").get("best_model_checkpoint")
    best = latest.parent / PureWindowsPath(str(recorded)).name  # It splits at both slashes.
    if best in steps and best != latest:
        return f"{problem}, or the best in the trainer's evaluation, {best}"
    return problem


def _steps(paths: Iterable[Path]) -> dict[Path, int]:
    return {
        path: int(match[1])
        for path in paths
        if (match := _CHECKPOINT.fullmatch(path.name)) and path.is_dir()
    }
