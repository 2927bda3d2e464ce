"""The metrics that a step logs about its rollouts and its loss."""

from collections.abc import Mapping, Sequence

import numpy as np

from megadistill.algorithms.gaps import log_odds
from megadistill.algorithms.losses.custom import METRIC_PREFIX
from megadistill.algorithms.peers import ALONE, Replicas, Total, means
from megadistill.algorithms.weights import ResponseWeights
from megadistill.config.algorithm import DistillationConfig
from megadistill.types import ABSENT_ID, BoolArray, Scored

MEANS = {
    "entropy": ("train/entropy_sum", "train/rows"),
    "divergence": ("divergence/nats_sum", "divergence/rows"),
    "student_mass": ("divergence/student_mass_sum", "divergence/rows"),
    "teacher_mass": ("divergence/teacher_mass_sum", "divergence/rows"),
}
"""Metric name -> the keys under which a loss reports its sum and its token count."""


def branch_metrics(
    config: DistillationConfig,
    group: Sequence[Scored],
    scores: Sequence[float],
    num_kept: int,
    weights: Sequence[ResponseWeights],
    peers: Replicas = ALONE,
) -> dict[str, float]:
    """Compute one branch's metrics for a step from its responses and their weights.

    `group` and `weights` are this replica's; `scores` and `num_kept` cover the whole branch.
    """
    totals: dict[str, Total] = {}
    if group:
        totals = _weight_totals(config, weights) | _rollout_totals(group) | _support_totals(group)
    low, median, high = np.quantile(scores, [0.1, 0.5, 0.9])
    return {
        "selected_fraction": num_kept / len(scores),
        "score_mean": float(np.mean(scores)),
        "score_p10": float(low),
        "score_p50": float(median),
        "score_p90": float(high),
        **means(peers, totals),
    }


def choice_metrics(
    scores: Sequence[float], exact: Sequence[float], kept: Sequence[int], exactly: Sequence[int]
) -> dict[str, float]:
    """Compare selection by approximate scores with selection by the exact ones.

    Returns Spearman's correlation of the scores, and the fraction of samples that only one of the
    two selections keeps.
    """
    different = len({*kept} ^ {*exactly}) / len(scores)
    # Ties are broken by position, as in the selection itself.
    ranks = [np.argsort(np.argsort(values, kind="stable")) for values in (scores, exact)]
    agreement = float(np.corrcoef(ranks).flat[1]) if len(scores) > 1 else 1.0
    return {"selection_different": different, "selection_rank_agreement": agreement}


def _weight_totals(
    config: DistillationConfig, weights: Sequence[ResponseWeights]
) -> dict[str, Total]:
    """Sum the importance weights and the token rule, and count the masked and clipped tokens."""
    importance = np.concatenate([response.importance_R for response in weights])
    totals = {
        "importance": Total.of(importance.astype(np.float64)),
        "masked_fraction": Total.of(importance == 0),
        "counted": Total.of(np.concatenate([response.rule_R for response in weights]), np.float64),
    }
    if config.importance.kind == "truncate":
        low, high = np.asarray(config.importance.bounds, dtype=np.float32)
        totals["truncated_fraction"] = Total.of((importance <= low) | (importance >= high))
    if config.advantage.floor is not None:
        advantages = np.concatenate([response.advantage_R for response in weights])
        floor = np.float32(log_odds(config.advantage.floor))
        totals["floored_fraction"] = Total.of(advantages <= floor)
    return totals


def _support_totals(group: Sequence[Scored]) -> dict[str, Total]:
    """Sum the overlap of the two models' top-K IDs and the teacher's top-K mass, if known."""
    overlaps = []
    masses = []
    for item in group:
        student = item.student.top_k
        teacher = item.teacher.top_k
        rows = _aligned(item)
        if teacher is not None:
            masses.append(np.exp(teacher.logprobs_RK[rows].astype(np.float64)).sum(axis=1))
        if student is not None and teacher is not None:
            size = min(student.ids_RK.shape[1], teacher.ids_RK.shape[1])
            ids = np.sort(np.hstack([student.ids_RK[:, :size], teacher.ids_RK[:, :size]]))
            is_shared = (ids[:, 1:] == ids[:, :-1]) & (ids[:, 1:] != ABSENT_ID)
            overlaps.append(is_shared[rows].sum(axis=1) / size)
    named = {"top_k_overlap": overlaps, "teacher_top_k_mass": masses}
    return {name: Total.of(np.concatenate(v)) for name, v in named.items() if v}


def token_means(sums: Mapping[str, float]) -> dict[str, float]:
    """Turn a loss's sums into token means, for the whole step and as `BRANCH/...` per branch."""
    custom = {
        key.removesuffix("_sum"): (key, "train/rows")
        for key in sums
        if key.startswith(METRIC_PREFIX) and key.count("/") == 1 and key.endswith("_sum")
    }
    return {
        summed.removesuffix(key) + name: value / count
        for name, (key, rows) in (MEANS | custom).items()
        for summed, value in sums.items()
        if summed.endswith(key) and (count := sums.get(summed.removesuffix(key) + rows))
    }


def rollout_metrics(group: Sequence[Scored], peers: Replicas = ALONE) -> dict[str, float]:
    """Compute a group's rollout metrics, which are token means unless the name says otherwise."""
    return means(peers, _rollout_totals(group) if group else {})


def _rollout_totals(group: Sequence[Scored]) -> dict[str, Total]:
    gap = np.concatenate([item.gap_R[_aligned(item)] for item in group]).astype(np.float64)
    student = np.concatenate([item.student.logprobs_R for item in group])
    rollout = np.concatenate([item.rollout.sampled_logprobs_R for item in group])
    lengths = [len(item.gap_R) for item in group]
    capped = [item.rollout.finish_reason == "length" for item in group]
    totals = {
        "gap": Total.of(gap),
        "gap_absolute": Total.of(np.abs(gap)),
        "gap_positive": Total.of(np.maximum(gap, 0)),
        "gap_exp": Total.of(np.exp(gap)),
        "log_ratio_absolute": Total.of(np.abs(student - rollout)),
        "response_tokens": Total.of(lengths),
        "capped_fraction": Total.of(capped),
        "loop_fraction": Total.of([item.rollout.finish_reason == "loop" for item in group]),
    }
    if masks := [item.aligned_R for item in group if item.aligned_R is not None]:
        totals["aligned_fraction"] = Total.of(np.concatenate(masks))
    return totals


def _aligned(item: Scored) -> BoolArray | slice:
    """Return the index of the tokens that the teacher scored."""
    return slice(None) if item.aligned_R is None else item.aligned_R
