"""Preflight checks of a run with images. They import neither torch nor transformers."""

from collections.abc import Collection, Iterator

from megadistill.config import RunConfig
from megadistill.config.teacher_context import AnswerContext
from megadistill.data.images.families import image_family
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.models.resolve import resolve_model

KEY = "data.max_image_tokens"


def image_problems(models: Collection[str], config: RunConfig) -> list[str]:
    """Check that a run's settings support images, and the `models` whose files could be read."""
    if config.data.max_image_tokens is None:
        return []
    problems = [f"{key}: cannot be combined with {KEY}" for key in _unsupported(config)]
    families = {}
    for key, path in trainer_model_paths(config).items():
        try:
            if key in models:
                families[key] = image_family(resolve_model(path, download=False))
        except ValueError as error:
            problems.append(f"{key}.path: {KEY} is set, but {error}.")
    return problems + [
        f"{key}.path: with {KEY}, it must be of the student's family"
        for key, family in families.items()
        if family is not families.get("student", family)
    ]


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
