"""Fixed answers in a distillation branch: which prompts use them, their weights and their loss.

No policy sampled a fixed answer, so it has no importance weight, advantage, reward or token rule,
and selection never drops it. It cannot test the engines either, so their log-probs are compared
with the trainer's at the first step that samples, unless that step's responses are already stale.

Shape suffixes: R answer tokens.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from megadistill.algorithms import losses
from megadistill.algorithms.losses import Loss
from megadistill.algorithms.peers import Replicas, Total, means
from megadistill.algorithms.protocol import ScoringPlan
from megadistill.config.distillation import (
    BranchConfig,
    CrossEntropyLoss,
    FixedLoss,
    FullVocabularyLoss,
    JsdLoss,
    TopKLoss,
)
from megadistill.data.split import stable_hash
from megadistill.data.tokens.targets import answered_ids
from megadistill.types import FIXED_VERSION, Prompt, Rollout, Sample, Scored, ScoreRequest, TopK

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SUFFIX = "/fixed"
"""Follows a branch's name in the metrics of its fixed answers. No branch's name has a slash."""


def num_fixed(branch: BranchConfig, name: str, count: int, *, seed: int, step: int) -> int:
    """Return how many of the `count` prompts that a branch draws at `step` use their answers.

    A fraction is rounded at random, so that the share holds on average even for one prompt per
    step. The result depends only on the arguments, which makes a resumed run repeat it.
    """
    exact = round(count * branch.fixed_share, 9)  # 0.1 * 30 is 3
    if exact == int(exact):
        return int(exact)
    offset = np.random.default_rng([seed, stable_hash(name) % 2**32, step]).random()
    return math.floor(exact + offset)


def fixed_rollout(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> Rollout:
    """Return the prompt's stored answer as a response, with the tokens that SFT would train on."""
    prompt, ids = answered_ids(prompt, tokenizer)
    return Rollout(
        prompt=prompt,
        response_ids_R=np.asarray(ids, dtype=np.int32),
        logprobs_R=np.full(len(ids), np.nan, dtype=np.float32),
        policy_version=FIXED_VERSION,
        finish_reason="stop",
    )


def part_of(item: Scored) -> str:
    """Return the name under which a response is weighted and reported."""
    return item.branch + SUFFIX if item.rollout.is_fixed else item.branch


def scoring_plan(loss: FixedLoss) -> ScoringPlan:
    """Return what `loss` needs before the step. Only the student's top K take a pass of its own."""
    if isinstance(loss, TopKLoss):
        request = ScoreRequest(top_k=loss.size, temperature=loss.temperature)
        is_student = loss.side == "student"
        return ScoringPlan(
            student=request if is_student else None, teacher=request, at_student_ids=is_student
        )
    return ScoringPlan(student=None, teacher=ScoreRequest(hidden=True))


def fixed_sample(
    item: Scored, loss: FixedLoss, scale: float, teacher: str | None, top_k: TopK | None
) -> Sample:
    """Give each token of a fixed answer the weight `scale`, times the weight of its turn."""
    rollout = item.rollout
    weight = scale * rollout.prompt.answer_fields.get("weight", 1.0)
    token_R = np.full(len(rollout.response_ids_R), weight, dtype=np.float32)
    is_cross_entropy = isinstance(loss, CrossEntropyLoss)
    divergence_R = item.masked(token_R * (loss.kl if isinstance(loss, CrossEntropyLoss) else 1))
    return Sample(
        span=rollout.span,
        weights_R=token_R if is_cross_entropy else np.zeros_like(token_R),
        divergence_weights_R=None if teacher is None else divergence_R,
        branch=part_of(item),
        teacher=teacher,
        hidden_RD=item.teacher.hidden_RD,
        top_k=top_k,
    )


def divergence_loss(loss: TopKLoss | FullVocabularyLoss | JsdLoss) -> Loss:
    """Return the function of a loss that compares distributions."""
    if isinstance(loss, TopKLoss):
        return partial(
            losses.top_k, direction=loss.direction, tail=loss.tail, temperature=loss.temperature
        )
    beta = loss.beta if isinstance(loss, JsdLoss) else 0.5
    return partial(
        losses.full_vocabulary,
        divergence=loss.kind,
        beta=beta,
        temperature=loss.temperature,
        sharpness=getattr(loss, "sharpness", 1.0),
    )


def reporting_loss(loss: TopKLoss | FullVocabularyLoss | JsdLoss) -> Loss:
    """Return the function of such a loss that also reports the student's log-probs."""
    options = {} if isinstance(loss, TopKLoss) else {"reports": True}
    return partial(losses.with_logprobs, divergence=partial(divergence_loss(loss), **options))


def fixed_loss(loss: FixedLoss) -> Loss:
    """Return the function of a loss on fixed answers, which also reports their log-probs."""
    if not isinstance(loss, CrossEntropyLoss):
        return reporting_loss(loss)
    return partial(
        losses.cross_entropy,
        by_probability=loss.weighting == "probability",
        anchor=partial(losses.full_vocabulary, divergence="forward_kl") if loss.kl else None,
    )


def answer_metrics(
    group: Sequence[Scored], peers: Replicas, *, has_teacher: bool
) -> dict[str, float]:
    """Compute the metrics of one branch's fixed answers that need no pass of the student."""
    totals = {"response_tokens": Total.of([len(item.rollout.response_ids_R) for item in group])}
    if group and has_teacher:
        scored = [
            item.teacher.logprobs_R[slice(None) if item.aligned_R is None else item.aligned_R]
            for item in group
        ]
        totals["teacher_nll"] = Total.of(-np.concatenate(scored), np.float64)
        if masks := [item.aligned_R for item in group if item.aligned_R is not None]:
            totals["aligned_fraction"] = Total.of(np.concatenate(masks))
    return means(peers, totals)


def student_nlls(sums: Mapping[str, float]) -> dict[str, float]:
    """Turn a step's sums into the student's NLL per token of each branch's fixed answers."""
    ending = f"{SUFFIX}/train/rows"
    parts = [key.removesuffix("/train/rows") for key in sums if key.endswith(ending)]
    return {
        f"{part}/nll": -sums[f"{part}/train/logprob_sum"] / sums[f"{part}/train/rows"]
        for part in parts
    }
