"""Token rules, which give each token of a response a weight from 0 to 1.

Shape suffixes: R response tokens, K token IDs.
"""

from collections.abc import Sequence

import numpy as np

from megadistill.algorithms.gaps import log_odds
from megadistill.algorithms.peers import ALONE, Replicas, quantile
from megadistill.config.distillation import (
    AcceptedTokens,
    EntropyTokens,
    PrefixTokens,
    SkipTokens,
    TeacherEntropyTokens,
    Tokens,
)
from megadistill.types import FloatArray, Int32Array, Scored


def largest_share(
    entropy_R: Sequence[FloatArray], share: float, peers: Replicas = ALONE
) -> list[FloatArray]:
    """Select the fraction `share` of tokens with the highest entropy (Relaxed OPD, phase II).

    The threshold is the linearly interpolated 1 - share quantile over all replicas' responses.
    """
    threshold = quantile(peers, np.concatenate([np.empty(0, np.float32), *entropy_R]), 1 - share)
    return [(values_R >= threshold).astype(np.float32) for values_R in entropy_R]


def accepted_greedily(proposed_R: Int32Array, teacher_ids_RK: Int32Array) -> FloatArray:
    """Select tokens where the student's argmax is in the teacher's top K (SelecTKD, Top-k)."""
    accepted_R: FloatArray = (teacher_ids_RK == proposed_R[:, None]).any(axis=1).astype(np.float32)
    return accepted_R


def accepted_in_draws(overlap_R: FloatArray, num_draws: int, seed: Sequence[int]) -> FloatArray:
    """Select tokens where the teacher accepts at least one student sample (SelecTKD, Spec-k).

    A sample v from the student q is accepted with probability min(1, p(v) / q(v)). Averaged over v,
    that is sum_v min(p, q), or `overlap_R`. At least one of K independent samples is therefore
    accepted with probability 1 - (1 - overlap)^K, so one random number per token replaces K
    samples.
    """
    chance_R = 1 - (1 - overlap_R.astype(np.float64)) ** num_draws
    drawn_R = np.random.default_rng(seed).random(len(overlap_R))
    return (drawn_R < chance_R).astype(np.float32)


def token_weights(  # noqa: PLR0913 - all but two are keywords
    rule: Tokens,
    group: Sequence[Scored],
    *,
    explores: bool,
    floor: float | None,
    seed: int,
    positions: Sequence[int] | None = None,
    peers: Replicas = ALONE,
) -> list[FloatArray]:
    """Apply a token rule to one branch's responses. `explores` is true in Relaxed OPD's phase I.

    If the branch is sharded over `peers`, `positions` are the places of `group` within it.
    """
    if isinstance(rule, EntropyTokens):
        if explores:
            assert floor is not None
            bound = log_odds(floor)
            return [(item.gap_R >= bound).astype(np.float32) for item in group]
        entropies = [_require(item.student.entropy_R) for item in group]
        return largest_share(entropies, rule.share, peers)
    if isinstance(rule, AcceptedTokens):
        numbered = enumerate(group) if positions is None else zip(positions, group, strict=True)
        accepted = [_accepted(rule, item, [seed, position]) for position, item in numbered]
        return [values_R + np.float32(rule.weight) * (1 - values_R) for values_R in accepted]
    if isinstance(rule, PrefixTokens):
        return [(np.arange(len(item.gap_R)) < rule.tokens).astype(np.float32) for item in group]
    if isinstance(rule, SkipTokens):
        return [(np.arange(len(item.gap_R)) >= rule.tokens).astype(np.float32) for item in group]
    if isinstance(rule, TeacherEntropyTokens):
        entropies = [_require(item.teacher.entropy_R) for item in group]
        return [(values_R > rule.above).astype(np.float32) for values_R in entropies]
    return [np.ones(len(item.gap_R), dtype=np.float32) for item in group]


def _accepted(rule: AcceptedTokens, item: Scored, seed: Sequence[int]) -> FloatArray:
    if rule.rule == "sampled":
        return accepted_in_draws(_require(item.overlap_R), rule.size, seed)
    assert item.student.top_k is not None
    assert item.teacher.top_k is not None
    teacher_ids_RK = item.teacher.top_k.ids_RK[:, : rule.size]
    return accepted_greedily(item.student.top_k.ids_RK[:, 0], teacher_ids_RK)


def _require(values_R: FloatArray | None) -> FloatArray:
    assert values_R is not None
    return values_R
