"""One-pass weighted negative log-likelihood, which serves both policy gradient and cross-entropy.

With frozen row weights, the gradient with respect to a row's logits is w (softmax - onehot) /
temperature, which is known as soon as the row's statistics are. Both gradients are therefore
computed in the forward sweep, while the tile of probabilities exists. That takes three matmuls
instead of the four needed to recompute the logits in backward.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from megadistill.algorithms.losses.head.backend import backend_of
from megadistill.algorithms.losses.head.checks import check_hidden, check_targets, check_weights
from megadistill.algorithms.losses.head.gradients import GradientSums
from megadistill.algorithms.losses.head.logits import compute_logits, slopes_buffer, through_cap
from megadistill.algorithms.losses.head.projection import logits_buffer, tile_dtype
from megadistill.algorithms.losses.head.rows import combine, pick, place, sum_ranks
from megadistill.algorithms.losses.head.score import sweep_statistics
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead

WeighRows = Callable[[slice, Tensor], Tensor]
"""`(rows, their log-probs) -> their weights`. The result must be equal on every rank."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NllStatistics:
    """Per-row statistics of the sweep. They are equal on every rank and have no gradient."""

    logprobs_T: Tensor
    """Log-probability of each row's target."""
    entropy_T: Tensor
    """Entropy of each row's distribution, in nats."""


def observed_statistics(
    head: VocabularyHead, hidden_TD: Tensor, targets_T: Tensor
) -> tuple[NllStatistics, Callable[[slice, Tensor], None]]:
    """Return empty statistics, and a function that fills in rows from another sweep's logits."""
    check_targets(head, hidden_TD, targets_T)
    logprobs_T, entropy_T = hidden_TD.new_empty(2, len(targets_T), dtype=head.compute_dtype)

    def observe(rows: slice, z_CV: Tensor) -> None:
        picked_C1 = sum_ranks(pick(head, z_CV, targets_T[rows, None]), head.group)
        total = combine(backend_of(head).statistics(z_CV, with_entropy=True), head.group)
        logprobs_T[rows] = total.logprobs(picked_C1).squeeze(1)
        entropy_T[rows] = total.entropy

    return NllStatistics(logprobs_T=logprobs_T, entropy_T=entropy_T), observe


def weighted_nll(
    head: VocabularyHead,
    hidden_TD: Tensor,
    targets_T: Tensor,
    weights_T: Tensor | WeighRows,
    *,
    temperature: float = 1.0,
) -> tuple[Tensor, NllStatistics]:
    """Compute `-sum_t weights_t log softmax(hidden_t @ weight.T / temperature)[targets_t]`.

    Returns the sum, which is differentiable with respect to `hidden_TD` and `head.weight_VD`, and
    per-row statistics. The weights are constants that include mask, advantage and normalizer. If
    `weights_T` is a function, it is called for each chunk with the log-probs of the chunk's
    targets.
    """
    check_hidden(head, hidden_TD, temperature)
    check_targets(head, hidden_TD, targets_T)
    if isinstance(weights_T, Tensor):
        check_weights(hidden_TD, weights_T)
        frozen_T = weights_T.to(head.compute_dtype)
    weigh = (lambda rows, _: frozen_T[rows]) if isinstance(weights_T, Tensor) else weights_T
    loss, logprobs_T, entropy_T = _WeightedNll.apply(  # type: ignore[no-untyped-call]
        hidden_TD, head.weight_VD, head, targets_T, weigh, temperature, torch.is_grad_enabled()
    )
    return loss, NllStatistics(logprobs_T=logprobs_T, entropy_T=entropy_T)


class _WeightedNll(torch.autograd.Function):
    @staticmethod
    def forward(  # noqa: PLR0913 - autograd passes every input by position
        ctx: Any,  # torch has no public type for the context
        hidden_TD: Tensor,
        weight_VD: Tensor,
        head: VocabularyHead,
        targets_T: Tensor,
        weigh: WeighRows,
        temperature: float,
        wants_gradient: bool,
    ) -> tuple[Tensor, Tensor, Tensor]:
        sums = GradientSums.start(ctx, head, hidden_TD, wanted=wants_gradient)
        if sums.wanted:
            weights_T, logprobs_T, entropy_T = _sweep(
                head, hidden_TD, targets_T, weigh, temperature, sums
            )
        else:
            sweep = sweep_statistics(
                head, hidden_TD, targets_T[:, None], temperature=temperature, with_entropy=True
            )
            logprobs_T = sweep.total.logprobs(sweep.picked_TK).squeeze(1)
            entropy_T = sweep.total.entropy
            weights_T = weigh(slice(None), logprobs_T)
        sums.keep(ctx, head)
        ctx.mark_non_differentiable(logprobs_T, entropy_T)
        loss = -(weights_T * logprobs_T).sum(dtype=torch.float64).to(weights_T.dtype)
        return loss, logprobs_T, entropy_T

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, upstream: Tensor, *_: Tensor) -> tuple[Tensor | None, ...]:
        return *GradientSums.kept(ctx, upstream).hand_out(ctx.head), *(None,) * 5


def _sweep(
    head: VocabularyHead,
    hidden_TD: Tensor,
    targets_T: Tensor,
    weigh: WeighRows,
    temperature: float,
    sums: GradientSums,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return each row's weight, log-prob and entropy, and accumulate the gradients in `sums`."""
    backend = backend_of(head)
    weights_T, logprobs_T, entropy_T = hidden_TD.new_empty(
        3, hidden_TD.shape[0], dtype=head.compute_dtype
    )
    chunks = head.chunks(hidden_TD.shape[0])
    logits = logits_buffer(hidden_TD, chunks[0].stop, head.num_true_rows, head.compute_dtype)
    tiles = backend.make_tile(logits, tile_dtype(head.weight_VD))
    cap_slopes = slopes_buffer(head, logits)
    for rows in chunks:
        z_CV = logits[: rows.stop - rows.start]
        tile_CV = tiles[: rows.stop - rows.start]
        targets_C1 = targets_T[rows, None]
        compute_logits(head, hidden_TD[rows], temperature, z_CV, cap_slopes)
        picked_C1 = sum_ranks(pick(head, z_CV, targets_C1), head.group)
        total, factor_C = backend.soften(z_CV, tile_CV, head)
        logprobs_T[rows] = total.logprobs(picked_C1).squeeze(1)
        entropy_T[rows] = total.entropy
        weights_T[rows] = weigh(rows, logprobs_T[rows])
        # The target's entry is p - 1. expm1(log p) keeps it accurate when p is close to 1.
        place(head, tile_CV, targets_C1, (logprobs_T[rows].expm1() / factor_C)[:, None])
        through_cap(head, tile_CV, cap_slopes)
        sums.add(head, hidden_TD, rows, tile_CV, factor_C * weights_T[rows] / temperature)
    return weights_T, logprobs_T, entropy_T
