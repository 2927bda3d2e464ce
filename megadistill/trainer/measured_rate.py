"""Finds the learning rate for `optimizer.lr: auto`, by how far a trial step moves the outputs.

Adam moves every weight by about the learning rate, and one model's outputs can react ten times
as strongly to that as another's. The trial takes Adam's first step on a few factual answers, and
searches for the rate at which replies on other topics move by `TARGET_KL`. Both texts ship with
megadistill, so the result depends on the student and its adapters, but not on the run's data.

Shape legend: R scored tokens, K the most probable tokens before the step.
"""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.algorithms.losses import policy_gradient
from megadistill.config import RunConfig
from megadistill.config.schema import OptimizerConfig
from megadistill.data.readers.files import read_split
from megadistill.data.tokens.tokenizer import generation_ids, text_ids, thinking_variables
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.megatron.trial_step import trial_steps
from megadistill.trainer.fp8_check import bf16_scores
from megadistill.trainer.state import RunState
from megadistill.types import ChatOptions, FloatArray, Sample, ScoreRequest, TokenSpan

log = logging.getLogger(__name__)

TARGET_KL = 0.1
"""The movement to search for, in nats per token. It is far above bf16's rounding noise."""
TOLERANCE = 1.25
"""The factor within which a trial's KL counts as `TARGET_KL`."""
FIRST_RATE = 2e-5
MAX_TRIALS = 12
NUM_FACTS = 8
NUM_REPLIES = 16
MAX_ANSWER_TOKENS = 48
TOP_K = 32


def with_measured_rate(
    state: RunState, trainer: MegatronTrainer, tokenizer: PreTrainedTokenizerBase
) -> RunState:
    """Measure the rate, if the run asks for that and has none yet. Must be called on all ranks."""
    config = trainer.config
    if config.optimizer.lr != "auto" or state.measured_lr is not None:
        return state
    options = ChatOptions(variables=thinking_variables(False), date=config.data.date)
    with bf16_scores(trainer):
        sensitive = sensitive_rate(trainer, *trial_spans(tokenizer, options))
    rate = float(f"{method_factor(config) * sensitive:.1e}")
    if trainer.is_writer:
        log.info(
            "optimizer.lr: measured %g. A step of %.2g moves the student by %g nats per token.",
            rate,
            sensitive,
            TARGET_KL,
        )
    return replace(state, measured_lr=rate)


def optimizer_of(config: RunConfig, state: RunState) -> OptimizerConfig:
    """Return the optimizer's settings, with the measured rate in place of `auto`."""
    if config.optimizer.lr != "auto":
        return config.optimizer
    return config.optimizer.model_copy(update={"lr": state.measured_lr})


def method_factor(config: RunConfig) -> float:
    """Return a method's rate relative to `sensitive_rate`, as it worked on SmolLM2-135M."""
    if config.algorithm.kind in ("sft", "raft"):
        return 2.5
    return 1.0 if config.algorithm.needs_rollouts else 5.0


def trial_spans(
    tokenizer: PreTrainedTokenizerBase, options: ChatOptions
) -> tuple[list[TokenSpan], list[TokenSpan]]:
    """Tokenize the answers that the trial trains on, and the replies on which it is measured."""

    def span(question: str, answer: str) -> TokenSpan:
        prompt = generation_ids([{"role": "user", "content": question}], tokenizer, options)
        scored = text_ids(answer, tokenizer)[:MAX_ANSWER_TOKENS]
        return TokenSpan(token_ids_N=np.array(prompt + scored, np.int32), num_scored=len(scored))

    def rows(name: str) -> list[dict[str, Any]]:
        return [row.content for row in read_split(f"packaged:{name}", "train")]

    facts = islice(rows("health_answers"), NUM_FACTS)
    chats = [row["messages"] for row in rows("calibration_prompts") if row["kind"] == "chat"]
    longest = sorted(chats, key=lambda turns: -len(turns[1]["content"]))[:NUM_REPLIES]
    return (
        [span(row["question"], row["answer"]) for row in facts],
        [span(turns[0]["content"], turns[1]["content"]) for turns in longest],
    )


def sensitive_rate(
    trainer: MegatronTrainer, trained: Sequence[TokenSpan], measured: Sequence[TokenSpan]
) -> float:
    """Return the rate at which a step on `trained` moves the student by `TARGET_KL` on `measured`.

    No weight, optimizer state or teacher changes. Must be called on all ranks.
    """
    batch = trainer.whole_batch
    tops = [
        one.top_k for one in batch.read(STUDENT, measured, ScoreRequest(top_k=TOP_K)) if one.top_k
    ]
    before_RK = np.concatenate([top.logprobs_RK for top in tops])
    weight = 1 / sum(span.num_scored for span in trained)
    samples = [
        Sample(span=span, weights_R=np.full(span.num_scored, weight, np.float32))
        for span in trained
    ]
    batch.compute_gradient(samples, policy_gradient)
    with trial_steps(trainer.replica.models.student, trainer.config.optimizer.eps) as move:

        def kl_at(rate: float) -> float:
            move(rate)
            scores = batch.read(STUDENT, measured, ScoreRequest(), [top.ids_RK for top in tops])
            after_RK = np.concatenate(
                [one.at_ids_RK for one in scores if one.at_ids_RK is not None]
            )
            return mean_kl(before_RK, after_RK)

        return search(kl_at)


def search(kl_at: Callable[[float], float]) -> float:
    """Solve `kl_at(rate) = TARGET_KL`, given that a small KL grows with the square of the rate."""
    rate = FIRST_RATE
    for _ in range(MAX_TRIALS):
        kl = kl_at(rate)
        if not math.isfinite(kl):
            break
        rate *= min(max(math.sqrt(TARGET_KL / max(kl, 1e-12)), 0.1), 10.0)
        if 1 / TOLERANCE < kl / TARGET_KL < TOLERANCE:
            return rate
    raise ValueError(
        f"optimizer.lr: no trial step moved the student by about {TARGET_KL} nats per token. The "
        f"last one moved it by {kl:.2g}. Check the student's weights, or set a number."
    )


def mean_kl(before_RK: FloatArray, after_RK: FloatArray) -> float:
    """Compute KL(before || after) from K log-probs each, with all other tokens as one outcome."""

    def outcomes(logprobs_RK: FloatArray) -> FloatArray:
        probabilities_RK = np.exp(logprobs_RK)
        rest_R1 = 1 - probabilities_RK.sum(axis=1, keepdims=True)
        return np.hstack([probabilities_RK, rest_R1]).clip(min=1e-7)

    before, after = outcomes(before_RK), outcomes(after_RK)
    return float((before * np.log(before / after)).sum(axis=1).mean())
