"""Measures at startup how much of a served teacher's gap is numerical noise."""

import logging
from collections.abc import Mapping, Sequence

import numpy as np

from megadistill.config.capabilities import equal_teacher_problems
from megadistill.data.pools import PromptPool
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.evaluate.report.noise import describe_noise
from megadistill.inference.rollout.seeds import seed_for
from megadistill.launch.runtime.final_errors import CheckError
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.parts import TrainerParts, make_room
from megadistill.trainer.teachers import Question, Teachers
from megadistill.types import FloatArray, Rollout, ScoreRequest

log = logging.getLogger(__name__)

NOISE_PROMPTS = 4
NOISE_TOKENS = 64
"""The number and the length of the responses on which the noise is measured."""
MIN_SIGNAL = 3.0
"""A mean absolute gap of at most this many times the noise does not tell two models apart."""
MIN_NOISE = 1e-5
"""The noise that is assumed even in fp32, in nats."""


def measure_noise(
    parts: TrainerParts, pools: Mapping[str, PromptPool], views: TeacherViews, *, is_new: bool
) -> dict[str, float]:
    """Measure and log how much of each served teacher's gap is rounding.

    The trainer cannot load every served model, so the difference between vLLM and the trainer is
    measured on the student, which both have. The teacher's own noise is the change of its scores
    with the batch. In a new run, raises `CheckError` if a branch would select by noise.

    Must be called on all ranks.
    """
    config = parts.config
    metrics: dict[str, float] = {}
    branches = list(config.algorithm.all_branches().values())
    for name in parts.teachers.served:
        branch = next((branch for branch in branches if branch.teacher == name), None)
        context = branch.teacher_context if branch else None
        rollouts = _sample(parts, pools[(branch or branches[0]).pool])
        student = parts.trainer.whole_batch.score("student", [rollout.span for rollout in rollouts])
        viewed = zip(rollouts, views.rollouts(name, rollouts, context), strict=True)
        questions = [Question(rollout=rollout, span=view.span) for rollout, view in viewed]
        together = _logprobs(parts, name, questions)
        alone = [_logprobs(parts, name, [question])[0] for question in questions]
        noise = {
            "engines": _mean_difference(student, [one.sampled_logprobs_R for one in rollouts]),
            "batching": _mean_difference(together, alone),
            "gap": _mean_difference(together, student),
        }
        metrics |= {f"noise/{name}/{kind}": value for kind, value in noise.items()}
        is_noise = noise["gap"] <= MIN_SIGNAL * max(noise["engines"], noise["batching"], MIN_NOISE)
        if is_noise and is_new and (problems := list(equal_teacher_problems(config, name))):
            raise CheckError("\n".join([*problems, describe_noise(name, noise)]))
        if parts.trainer.is_writer:
            warning = " The gap is at the level of the noise." if is_noise else ""
            log.info("%s%s", describe_noise(name, noise), warning)
    return metrics


def _sample(parts: TrainerParts, pool: PromptPool) -> list[Rollout]:
    """Sample a few short responses to a pool's prompts, without affecting the training."""
    config = parts.config
    assert config.rollout is not None
    prompts = pool.train[:NOISE_PROMPTS]
    seeds = [seed_for(config.seed, -1, prompt.id) for prompt in prompts]
    limit = min(NOISE_TOKENS, config.rollout.max_tokens)
    sampler = parts.sampler
    make_room(parts)
    return from_first_rank(
        parts.trainer, lambda: sampler.generate(prompts, seeds, limit) if sampler else []
    )


def _logprobs(parts: TrainerParts, teacher: str, questions: Sequence[Question]) -> list[FloatArray]:
    """Score the same responses on every rank. Unaligned tokens get NaN."""
    whole = parts.trainer.whole_batch
    asked = parts.teachers
    if not parts.trainer.is_writer:  # The other leaders would only repeat rank 0's requests.
        asked = Teachers(served={teacher: None}, aligners=asked.aligners, contexts=asked.contexts)
    answers = asked.ask(whole, teacher, questions, ScoreRequest())()
    return [
        np.where(True if one.aligned_R is None else one.aligned_R, one.scores.logprobs_R, np.nan)
        for one in answers
    ]


def _mean_difference(first: Sequence[FloatArray], second: Sequence[FloatArray]) -> float:
    difference = np.abs(np.concatenate(first) - np.concatenate(second))
    scored = difference[~np.isnan(difference)]
    return float(scored.mean()) if len(scored) else 0.0
