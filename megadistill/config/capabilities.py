"""Checks that a run asks of its teachers, rewards and environments only what they can provide."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from megadistill.config.algorithm import DistillationConfig, RaftConfig
from megadistill.config.data import ReasoningGymSource
from megadistill.config.distillation import (
    AcceptedTokens,
    CrossEntropyLoss,
    FullVocabularyLoss,
    JsdLoss,
    TeacherEntropyTokens,
    TopKLoss,
)
from megadistill.config.teacher_context import AnswerContext, LastTurnContext

if TYPE_CHECKING:
    from megadistill.config.schema import RunConfig

Use = tuple[str, object]
"""A config key and its value."""


def teacher_problems(config: RunConfig) -> Iterator[str]:
    """Report the settings that a served teacher, or one with its own tokenizer, cannot support."""
    algorithm = config.algorithm
    scoring = {branch.teacher for branch in algorithm.all_branches().values() if branch.samples}
    for name, teacher in config.teachers.items():
        unsupported = list(_needs_distribution(config, name, scores=name in scoring))
        unsupported += _fixed_needs(config, name, is_served=teacher.is_served)
        if teacher.is_served:
            why = f"teacher {name!r} is served"
            advice = "Change this setting, or run that teacher in the trainer."
            if name in scoring:
                unsupported += _needs_trainer(config)
            elif name not in config.algorithm.teachers.values() and not unsupported:
                yield f"teachers.{name}: this teacher is served, but the algorithm does not use it"
            elif not algorithm.needs_rollouts and not unsupported:
                yield (
                    f"teachers.{name}: a served teacher is checked on sampled responses at "
                    "startup, but no branch samples any. Run this teacher in the trainer."
                )
        elif teacher.tokenizer == "own":
            why = f"teacher {name!r} has its own tokenizer"
            advice = "Change this setting, or use a teacher with the student's tokenizer."
        else:
            continue
        if teacher.tokenizer == "own":
            yield from _alignment_problems(config, name)
        for key, value in unsupported:
            yield f"{key}: found {value}, which is not supported because {why}. {advice}"
        if teacher.is_served and teacher.path == config.student.path:
            yield from equal_teacher_problems(config, name)


def moving_teacher_problems(config: RunConfig) -> Iterator[str]:
    """Report the moving teachers that do not start as the student, or that must not move.

    Held-out metrics compare steps with each other, and keep a teacher's answers and hidden states
    from the start of the run. `fixed.generate` keeps its answers too.
    """
    student = config.student
    moving = {name: one for name, one in config.teachers.items() if one.ema_rate is not None}
    for name, teacher in moving.items():
        precisions = (model.precision or config.precision for model in (teacher, student))
        settings = {"path": (teacher.path, student.path), "precision": tuple(precisions)}
        for key, (found, expected) in settings.items():
            if found != expected:
                yield (
                    f"teachers.{name}.{key}: found {found}, expected the student's {expected}, "
                    "because `ema_rate` makes this teacher an average of the student"
                )
    for metric, name in config.evaluate.teachers.items():
        if name in moving:
            section = "heldout" if metric in config.evaluate.heldout else "answers"
            yield (
                f"evaluate.{section}.{metric}.teacher: found {name!r}, which follows the student, "
                "so the metric could not compare steps. Name a teacher without `ema_rate` here."
            )
    for name, branch in config.algorithm.generating_branches.items():
        if branch.teacher in moving:
            yield (
                f"{config.algorithm.generate_key(name)}: teacher {branch.teacher!r} has an "
                "`ema_rate`, but would answer only once, before the first step. Use a frozen "
                "teacher, or store the initial model's answers with `megadistill data answer`."
            )


def generation_problems(config: RunConfig) -> Iterator[str]:
    """Report the branches with `fixed.generate` whose answers the rollout engines cannot write."""
    for name, branch in config.algorithm.generating_branches.items():
        key = config.algorithm.generate_key(name)
        teacher = config.teachers.get(branch.teacher or "")
        if branch.teacher is None:
            yield f"{key}: needs a `teacher` in its branch to write the answers"
        elif teacher and (teacher.is_served or teacher.has_own_template or branch.teacher_context):
            yield (
                f"{key}: teacher {branch.teacher!r} is served, or does not read the student's own "
                "prompt. Store its answers with `megadistill data answer` instead."
            )
        limit = branch.generate.max_tokens if branch.generate else None
        if config.rollout is None:
            yield f"rollout: this section is missing, and {key} needs its engines"
        elif limit is not None and limit > config.rollout.max_tokens:
            yield (
                f"{key}.max_tokens: found {limit}, expected at most rollout.max_tokens = "
                f"{config.rollout.max_tokens}"
            )


def equal_teacher_problems(config: RunConfig, teacher: str) -> Iterator[str]:
    """Report the branches that select by the gaps to a served teacher that equals the student."""
    algorithm = config.algorithm
    for name, branch in algorithm.all_branches().items():
        selects = branch.mass not in (None, 1.0)
        if branch.teacher == teacher and selects and branch.teacher_context is None:
            yield (
                f"algorithm.{algorithm.branch_key.format(name)}.mass: found {branch.mass}, but the "
                f"served teacher {teacher!r} equals the student, so selection would rank the "
                "rounding errors between vLLM and the trainer. Run this teacher in the trainer, "
                "or set mass to 1."
            )


def reward_problems(config: RunConfig) -> Iterator[str]:
    """Report the settings outside `algorithm` that conflict with its rewards."""
    for name, branch in config.algorithm.all_branches().items():
        key = f"algorithm.branches.{name}.rewards"
        if branch.rewards and config.batch.responses == 1:
            yield (
                f"batch.responses: found 1, expected at least 2, because {key} compares each "
                "response with the others to the same prompt"
            )
        if branch.rewards and config.evaluate.gradients.every:
            yield (
                f"evaluate.gradients: samples one response per prompt, so it cannot measure {key}. "
                "Set `every` to 0."
            )
        pool = config.data.pools.get(branch.pool)
        is_generated = pool is None or any(isinstance(s, ReasoningGymSource) for s in pool.sources)
        for label, reward in branch.rewards.items():
            if reward.kind == "reasoning_gym" and not is_generated:
                yield (
                    f"{key}.{label}.kind: found reasoning_gym, but pool {branch.pool!r} has no "
                    "source of that kind"
                )


def environment_problems(config: RunConfig) -> Iterator[str]:
    """Report the settings that do not work with a branch's tools or environment."""
    for name in config.algorithm.environments:
        for (key, value), advice in _single_turn_settings(config, name):
            yield (
                f"{key}: found {value}, which is not supported because branch {name!r} has tools "
                f"or an environment. {advice}"
            )


def _single_turn_settings(config: RunConfig, name: str) -> Iterator[tuple[Use, str]]:
    """Yield the settings that need a branch's responses to be single turns, each with advice."""
    algorithm = config.algorithm
    branch = algorithm.all_branches()[name]
    rollout = config.rollout
    if rollout is not None and rollout.tail == "carry":
        yield ("rollout.tail", "carry"), "A half-finished episode cannot be saved, so use wait."
    if rollout is not None and rollout.replay_routing:
        yield ("rollout.replay_routing", "true"), "Set it to false."
    if branch.fixed is not None:
        key = f"algorithm.{algorithm.branch_key.format(name)}.fixed.share"
        yield (key, branch.fixed.share), "Train on recorded conversations in another branch."
    context = branch.teacher_context
    key = algorithm.context_key(name)
    if isinstance(context, LastTurnContext) and not context.tools:
        yield (f"{key}.tools", "false"), "Set it to true, so that the teacher can score the calls."
    if isinstance(context, AnswerContext) and context.style == "raw":
        yield (f"{key}.style", "raw"), "The chat template joins the turns, so use chat."
    readers = branch.teacher, algorithm.teachers.get("advantage.reference")
    for label, teacher in config.teachers.items():
        if label in readers and teacher.has_own_template:
            key = "tokenizer" if teacher.tokenizer == "own" else "chat_template"
            advice = "Use a teacher that can read the student's tokens and chat template."
            yield (f"teachers.{label}.{key}", "own"), advice
    for label, heldout in config.evaluate.heldout.items():
        if heldout.pool == branch.pool:
            advice = "Use another pool here, and play episodes with `megadistill eval`."
            yield (f"evaluate.heldout.{label}.pool", heldout.pool), advice


def _needs_distribution(config: RunConfig, teacher: str, *, scores: bool) -> Iterator[Use]:
    """Yield the settings that compare the student's full distribution with a teacher's."""
    for name, heldout in config.evaluate.heldout.items():
        if heldout.teacher == teacher:
            yield f"evaluate.heldout.{name}.teacher", teacher
    for name, answers in config.evaluate.answers.items():
        if answers.teacher == teacher:
            yield f"evaluate.answers.{name}.teacher", teacher
    algorithm = config.algorithm
    if not scores or not isinstance(algorithm, DistillationConfig):
        return
    if isinstance(algorithm.loss, FullVocabularyLoss | JsdLoss):
        yield "algorithm.loss.kind", algorithm.loss.kind
    if algorithm.advantage.baseline:
        yield "algorithm.advantage.baseline", "true"
    if isinstance(algorithm.tokens, AcceptedTokens) and algorithm.tokens.rule == "sampled":
        yield "algorithm.tokens.rule", "sampled"


def _fixed_needs(config: RunConfig, teacher: str, *, is_served: bool) -> Iterator[Use]:
    """Yield what `_needs_distribution` and `_needs_trainer` do, for the losses on fixed answers."""
    algorithm = config.algorithm
    for name, loss in algorithm.fixed_losses().items():
        if algorithm.fixed_teachers.get(name) != teacher:
            continue
        key = f"algorithm.{algorithm.branch_key.format(name)}.fixed.loss"
        if isinstance(loss, CrossEntropyLoss):
            yield f"{key}.kl", loss.kl
        elif not isinstance(loss, TopKLoss):
            yield f"{key}.kind", loss.kind
        elif is_served and loss.temperature != 1:
            yield f"{key}.temperature", loss.temperature
        elif is_served and loss.side == "student":
            yield f"{key}.side", "student"


def _needs_trainer(config: RunConfig) -> Iterator[Use]:
    """Yield the settings that need more than vLLM's untempered top-K log-probs of a prompt."""
    algorithm = config.algorithm
    if isinstance(algorithm, RaftConfig) and algorithm.temperature != 1:
        yield "algorithm.temperature", algorithm.temperature
    if not isinstance(algorithm, DistillationConfig):
        return
    loss = algorithm.loss
    if isinstance(loss, TopKLoss) and loss.temperature != 1:
        yield "algorithm.loss.temperature", loss.temperature
    if isinstance(loss, TopKLoss) and loss.side == "student":
        yield "algorithm.loss.side", "student"
    if loss.kind == "entropy_aware":
        yield "algorithm.loss.kind", loss.kind
    if isinstance(algorithm.tokens, TeacherEntropyTokens):
        yield "algorithm.tokens.kind", algorithm.tokens.kind


def _alignment_problems(config: RunConfig, teacher: str) -> Iterator[str]:
    """Report the roles in which a teacher must score every one of the student's tokens."""
    for key, name in config.algorithm.teachers.items():
        if name == teacher and key in ("teacher", "advantage.reference"):
            yield (
                f"algorithm.{key}: found {teacher!r}, which has its own tokenizer. This model must "
                "have the student's."
            )
