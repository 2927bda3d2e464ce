"""The checks of a run with `checks.fp8_scores`, and its fallback to scoring in bf16."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from megadistill.algorithms.fp8_budget import over_budget
from megadistill.launch.runtime.final_errors import CheckError
from megadistill.models.megatron.loading import precision_of
from megadistill.trainer.collect import Batch, OnPolicyCollector
from megadistill.trainer.parts import TrainerParts, make_room
from megadistill.trainer.startup import check_first_batch, first_batch_problem
from megadistill.trainer.state import RunState
from megadistill.trainer.timing import timed
from megadistill.types import Trainer

log = logging.getLogger(__name__)


@contextmanager
def bf16_scores(trainer: Trainer) -> Iterator[None]:
    """Make FP8 models score in bf16 within this block. Other models are not affected."""
    scores_fp8 = trainer.scores_fp8
    trainer.scores_fp8 = False
    try:
        yield
    finally:
        trainer.scores_fp8 = scores_fp8


def check_fp8_scores(parts: TrainerParts, state: RunState) -> tuple[RunState, dict[str, float]]:
    """Compare FP8 scores with bf16 scores every `checks.fp8_every` steps.

    A student that equals a teacher has gaps of exactly zero in any precision, which shows nothing.
    The comparison is therefore repeated before every step until the student differs from them all.

    Returns the run state and the measured errors. If an error exceeds its budget, all models score
    in bf16 for the rest of the run, which the returned state records. With
    `checks.fp8_over_budget: refuse`, this raises `CheckError` instead.

    Must be called on all ranks.
    """
    checks = parts.config.checks
    metrics: dict[str, float] = {}
    if not (parts.trainer.scores_fp8 and checks.fp8_every):
        return state, metrics
    if state.is_fp8_tested and state.step % checks.fp8_every:
        return state, metrics
    if not isinstance(parts.collector, OnPolicyCollector):
        return state, metrics
    make_room(parts)
    with timed(metrics, "time/fp8"):
        errors, has_gaps = parts.collector.fp8_errors(state.step, checks.fp8_prompts)
    metrics |= errors
    problems = over_budget(metrics, checks)
    if not problems:
        return replace(state, is_fp8_tested=has_gaps), metrics
    message = f"FP8 scores differ too much from bf16 at step {state.step}: {'; '.join(problems)}"
    return _fall_back(parts, state, message), metrics


def check_first_scores(
    parts: TrainerParts, state: RunState, batch: Batch
) -> tuple[RunState, Batch]:
    """Compare the student's scores of the first sampled batch with the rollout engines'.

    The error budget covers gaps, in which the student's and the teacher's rounding partly cancel,
    so FP8 can pass it and fail here. Such a batch is scored again in bf16. If it passes then, FP8
    counts as over its budget. Otherwise this raises `CheckError`. Later batches are not checked.

    Must be called on all ranks.
    """
    if state.step and not batch.checks_engines:
        return state, batch
    config = parts.config
    problem = first_batch_problem(batch.selection.metrics, config)
    is_fp8 = parts.trainer.scores_fp8 and precision_of(config, config.student).startswith("fp8")
    if problem is None or not is_fp8:
        check_first_batch(batch.selection.metrics, config)
        return state, batch
    message = f"FP8 scores differ too much from the rollout engines'. {problem}"
    if not isinstance(parts.collector, OnPolicyCollector):
        raise CheckError(f"{message}. Raise that limit, or set checks.fp8_scores=false.")
    parts.trainer.scores_fp8 = False
    batch = parts.collector.score_again(batch)
    check_first_batch(batch.selection.metrics, config)
    return _fall_back(parts, state, message), batch


def _fall_back(parts: TrainerParts, state: RunState, message: str) -> RunState:
    """Score in bf16 for the rest of the run, or raise `CheckError` if the config refuses that."""
    if parts.config.checks.fp8_over_budget == "refuse":
        raise CheckError(f"{message}. Set checks.fp8_over_budget=bf16 to score in bf16 instead.")
    log.warning("%s. All models now score in bf16; training stays in FP8.", message)
    parts.trainer.scores_fp8 = False
    return replace(state, scores_fp8=False)
