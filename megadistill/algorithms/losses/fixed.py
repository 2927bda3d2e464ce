"""Losses on fixed answers, and the loss of a batch that mixes them with sampled responses.

Shape suffixes: W weighted rows, S a subset of them, C rows of one chunk, D hidden size.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from megadistill.algorithms.losses.divergence_rows import LOGPROBS, sums_of
from megadistill.algorithms.losses.head import VocabularyHead, score, weighted_nll
from megadistill.algorithms.losses.head.nll import NllStatistics
from megadistill.algorithms.losses.protocol import Loss
from megadistill.algorithms.losses.sampled import token_statistics
from megadistill.data.batching.packing import select_rows
from megadistill.types import MicroBatch


def cross_entropy(
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    by_probability: bool = False,
    anchor: Loss | None = None,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `-sum_t c_t log pi(y_t)`, plus the divergence `anchor` if there is one.

    With `by_probability`, c_t is multiplied by pi(y_t) without gradient, as in DFT. Anchored SFT
    adds the forward KL from the base model to that.
    """

    def weigh(rows: slice, logprobs_C: Tensor) -> Tensor:
        return batch.weights_W[rows].to(logprobs_C) * logprobs_C.exp()

    weights_W = weigh if by_probability else batch.weights_W
    loss, statistics = weighted_nll(head, hidden_WD, batch.targets_W, weights_W)
    if anchor is None:
        return loss, reported(statistics, batch)
    divergence, sums = anchor(head, hidden_WD, batch)
    return loss + divergence, {**sums, **reported(statistics, batch)}


def with_logprobs(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch, *, divergence: Loss
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `divergence`, and report the student's log-probs and entropy with its metrics."""
    loss, sums = divergence(head, hidden_WD, batch)
    if LOGPROBS in sums:
        return loss, dict(sums)
    scores = score(head, hidden_WD, batch.targets_W[:, None], with_entropy=True)
    assert scores.entropy_T is not None
    statistics = NllStatistics(logprobs_T=scores.logprobs_TK[:, 0], entropy_T=scores.entropy_T)
    return loss, {**sums, **reported(statistics, batch)}


def by_branch(
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    parts: Mapping[str, Loss],
    default: Loss,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Sum each loss of `parts` on the rows of its `batch.branches` and `default` on the other rows.

    The metrics of `parts` are reported only under their names. The log-probs are 0 in the rows of a
    loss that reports none.
    """
    masks = {name: rows_W for name, rows_W in batch.branches.items() if name in parts}
    others_W = torch.ones(len(batch.rows_W), dtype=torch.bool)
    for rows_W in masks.values():
        others_W &= ~rows_W
    groups = [(f"{name}/", parts[name], rows_W) for name, rows_W in masks.items()]
    totals = []
    logprobs_W = torch.zeros_like(batch.weights_W)
    metrics = {LOGPROBS: logprobs_W}
    for prefix, loss, rows_W in [("", default, others_W), *groups]:
        if not rows_W.any():
            continue
        rows_S = rows_W.nonzero()[:, 0].to(hidden_WD.device)
        total, sums = loss(head, hidden_WD.index_select(0, rows_S), select_rows(batch, rows_W))
        totals.append(total)
        for name, value in sums.items():
            if name == LOGPROBS:
                logprobs_W[rows_S] = value.to(logprobs_W)
            elif name.startswith(prefix):
                metrics[name] = value
    return torch.stack(totals).sum(), metrics


def reported(statistics: NllStatistics, batch: MicroBatch) -> dict[str, Tensor]:
    """Return the metrics of the student's log-probs and entropy at all rows."""
    return sums_of(token_statistics(statistics), batch) | {LOGPROBS: statistics.logprobs_T}
