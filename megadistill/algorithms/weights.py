"""The factors of a token's weight: importance weight, token mask, advantage and normalizer.

Shape suffixes: R response tokens, C rows of one chunk, M per-token constants.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from megadistill.algorithms.gaps import advantage, importance_weights
from megadistill.algorithms.losses import LossInputs
from megadistill.algorithms.peers import ALONE, Replicas
from megadistill.algorithms.tokens import token_weights
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.distillation import EntropyTokens
from megadistill.types import FloatArray, Scored, TokenScores


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponseWeights:
    """The per-token factors of one response."""

    importance_R: FloatArray
    rule_R: FloatArray
    advantage_R: FloatArray
    length: float
    """The token count that the response's summed loss is divided by."""
    num_kept: int = 0
    """Number of responses that its branch keeps."""


def as_sampled(scored: Scored) -> Scored:
    """Return a copy with the rollout engine's log-probs in place of the student's."""
    return replace(scored, student=TokenScores(logprobs_R=scored.rollout.sampled_logprobs_R))


def token_constants(scored: Scored, factor_R: FloatArray, *, rewards: bool = False) -> FloatArray:
    """Stack the per-token constants that `weights_of` needs, as fp32 `[R, M]`.

    The columns are `factor_R`, which is the token weight without importance weight and advantage,
    and the log-probs of the rollout engine, the teacher and, if there is one, the reference model.
    If any branch has `rewards`, two more hold the mask of the teacher's tokens and the reward term.
    """
    if not scored.rewards:
        factor_R = scored.masked(factor_R)
    columns = [factor_R, scored.rollout.sampled_logprobs_R, scored.teacher.logprobs_R]
    if scored.reference_logprobs_R is not None:
        columns.append(scored.reference_logprobs_R)
    if rewards:
        ones_R = np.ones_like(factor_R)
        columns += [scored.masked(ones_R), scored.reward_advantage * ones_R]
    return np.stack(columns, axis=1).astype(np.float32)


def weights_of(
    logprobs_R: FloatArray, known_RM: FloatArray, config: DistillationConfig
) -> FloatArray:
    """Compute fp32 token weights from the student's log-probs. This is elementwise."""
    importance_R, advantage_R = _importance_and_advantage(logprobs_R, known_RM, config)
    weights_R: FloatArray = known_RM[:, 0] * importance_R * advantage_R
    return weights_R


def loss_inputs(
    logprobs_C: Tensor, known_CM: Tensor, config: DistillationConfig, *, precomputed: bool
) -> LossInputs:
    """Build the inputs of a custom loss from the columns of `token_constants`.

    With `precomputed`, two more columns hold the importance weights and advantages of the scoring
    pass. Otherwise both are computed from `logprobs_C`.
    """
    if precomputed:
        importance_C, advantage_C = known_CM[:, -2:].unbind(1)
    else:
        arrays = _importance_and_advantage(
            logprobs_C.detach().cpu().numpy(), known_CM.cpu().numpy(), config
        )
        importance_C, advantage_C = (torch.from_numpy(array).to(known_CM) for array in arrays)
    return LossInputs(
        student_logprobs=logprobs_C,
        sampler_logprobs=known_CM[:, 1],
        teacher_logprobs=known_CM[:, 2],
        reference_logprobs=None if config.advantage.reference is None else known_CM[:, 3],
        advantages=advantage_C,
        importance_weights=importance_C,
    )


def response_advantage(config: DistillationConfig, item: Scored) -> FloatArray:
    """Compute one response's advantages: the teacher's term of `advantage`, plus the rewards'."""
    reference_gap_R = None
    if item.reference_logprobs_R is not None:
        reference_gap_R = item.masked(item.reference_logprobs_R - item.student.logprobs_R)
    advantage_R = advantage(
        item.gap_R,
        config.advantage,
        reference_gap_R=reference_gap_R,
        expected_gap_R=item.expected_gap_R,
    )
    return item.masked(advantage_R) + np.float32(item.reward_advantage)


def response_weights(  # noqa: PLR0913 - all but two are keywords
    config: DistillationConfig,
    group: Sequence[Scored],
    *,
    explores: bool,
    seed: int,
    advantages: Sequence[FloatArray],
    positions: Sequence[int],
    peers: Replicas = ALONE,
) -> list[ResponseWeights]:
    """Compute the factors of every response of one branch.

    `explores` is true during phase I of Relaxed OPD. `advantages` has one entry per response.
    If the branch is sharded over `peers`, `positions` are the places of `group` within it.
    """
    rules = token_weights(
        config.tokens,
        group,
        explores=explores,
        floor=config.advantage.floor,
        seed=seed,
        positions=positions,
        peers=peers,
    )
    shortens = isinstance(config.tokens, EntropyTokens) and config.tokens.shorten
    weights = []
    for item, rule_R, advantage_R in zip(group, rules, advantages, strict=True):
        importance_R, counted_R = importance_weights(
            item.student.logprobs_R, item.rollout.sampled_logprobs_R, config.importance
        )
        weights.append(
            ResponseWeights(
                importance_R=importance_R,
                rule_R=rule_R,
                # A custom algorithm may give one advantage for the whole response.
                advantage_R=np.broadcast_to(np.asarray(advantage_R, np.float32), rule_R.shape),
                length=float((counted_R * rule_R if shortens else counted_R).sum()),
            )
        )
    return weights


def _importance_and_advantage(
    logprobs_R: FloatArray, known_RM: FloatArray, config: DistillationConfig
) -> tuple[FloatArray, FloatArray]:
    _, rollout_R, teacher_R, *others = known_RM.T
    importance_R, _ = importance_weights(logprobs_R, rollout_R, config.importance)
    reference_gap_R = None if config.advantage.reference is None else others.pop(0) - logprobs_R
    gap_R = teacher_R - logprobs_R
    advantage_R = advantage(gap_R, config.advantage, reference_gap_R=reference_gap_R)
    if config.rewarded_pools:
        aligned_R, reward_R = others
        advantage_R = aligned_R * advantage_R + reward_R
    return importance_R, advantage_R
