"""Preflight checks of a run with images. They import neither torch nor transformers."""

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import read_settings
from megadistill.config import RunConfig
from megadistill.config.teacher_context import AnswerContext
from megadistill.data.images.families import IMAGE_FAMILIES, image_family
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.tensor_names import is_encoder
from megadistill.models.weights.weight_files import stored_tensors

KEY = "data.max_image_tokens"
SIZES = {"image_size", "patch_size", "spatial_merge_size", "scale_factor", "mm_tokens_per_image"}
"""The settings of a model and its tower that decide how many tokens an image has."""


def image_problems(models: Collection[str], config: RunConfig) -> list[str]:
    """Check that a run's settings support images, and the `models` whose files could be read."""
    if config.data.max_image_tokens is None:
        return []
    problems = [f"{key}: cannot be combined with {KEY}" for key in _unsupported(config)]
    student = None
    for key, path in trainer_model_paths(config).items():
        if key not in models:
            continue
        directory = resolve_model(path, download=False)
        student = directory if key == "student" else student
        try:
            _check_model(directory, student or directory)
        except ValueError as error:
            problems.append(f"{key}.path: {KEY} is set, but {error}.")
    return problems


def _check_model(model: Path, student: Path) -> None:
    """Raise `ValueError` unless a model's tower turns an image into the student's tokens."""
    family = image_family(model)
    if family is not IMAGE_FAMILIES.get(_settings(student)["model_type"], family):
        raise ValueError("it is not of the student's family")
    if not any(is_encoder(name) and "vis" in name for name in stored_tensors(model)):
        raise ValueError(f"{model} has no weights of a vision tower. Save the whole model")
    own, expected = _settings(model), _settings(student)
    for name in sorted(own.keys() & expected.keys() & SIZES):
        if own[name] != expected[name]:
            raise ValueError(f"its {name} is {own[name]}, and the student's is {expected[name]}")


def _settings(model: Path) -> dict[str, Any]:
    config = read_settings(model / "config.json")
    return {**(config.get("vision_config") or {}), **config}


def _unsupported(config: RunConfig) -> Iterator[str]:
    if config.parallel.cp > 1:
        yield "parallel.cp"
    if config.rollout is not None and config.rollout.speculative is not None:
        yield "rollout.speculative"
    if config.rollout is not None and config.rollout.replay_routing:
        yield "rollout.replay_routing"
    for name, teacher in config.teachers.items():
        if teacher.is_served:
            yield f"teachers.{name}.{'serve' if teacher.serve else 'endpoint'}"
        elif teacher.tokenizer == "own":
            yield f"teachers.{name}.tokenizer"
    for name in config.algorithm.environments:
        yield f"algorithm: the environment of branch {name}"
    for name, context in config.algorithm.teacher_contexts.items():
        if isinstance(context, AnswerContext) and context.style == "raw":
            yield f"algorithm: the raw teacher prompt of branch {name}"
