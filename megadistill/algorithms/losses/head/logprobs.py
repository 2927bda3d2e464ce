"""Two-pass log-probs, which are differentiable for any upstream gradient.

Forward keeps two numbers per row, and backward recomputes each chunk's logits. That costs a fourth
matmul, so prefer `weighted_nll` or `weighted_divergence` when they can express the loss.
"""

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from megadistill.algorithms.losses.head.backend import backend_of
from megadistill.algorithms.losses.head.checks import check_hidden, check_ids
from megadistill.algorithms.losses.head.gradients import GradientSums
from megadistill.algorithms.losses.head.logits import compute_logits, slopes_buffer, through_cap
from megadistill.algorithms.losses.head.projection import logits_buffer, tile_dtype
from megadistill.algorithms.losses.head.rows import RowStatistics, place
from megadistill.algorithms.losses.head.score import sweep_statistics
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead


def logprobs(
    head: VocabularyHead, hidden_TD: Tensor, ids_TK: Tensor, *, temperature: float = 1.0
) -> Tensor:
    """Compute differentiable log-probs `[T, K]` at global token IDs, which may repeat in a row."""
    check_hidden(head, hidden_TD, temperature)
    check_ids(head, hidden_TD, ids_TK)
    logprobs_TK: Tensor = _Logprobs.apply(  # type: ignore[no-untyped-call]
        hidden_TD, head.weight_VD, head, ids_TK, temperature
    )
    return logprobs_TK


class _Logprobs(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,  # torch has no public type for the context
        hidden_TD: Tensor,
        weight_VD: Tensor,
        head: VocabularyHead,
        ids_TK: Tensor,
        temperature: float,
    ) -> Tensor:
        sweep = sweep_statistics(head, hidden_TD, ids_TK, temperature=temperature)
        logprobs_TK = sweep.total.logprobs(sweep.picked_TK)
        ctx.save_for_backward(hidden_TD, ids_TK, logprobs_TK)
        ctx.head = head
        ctx.total = sweep.total
        ctx.temperature = temperature
        return logprobs_TK

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, upstream_TK: Tensor) -> tuple[Tensor | None, ...]:
        sums = GradientSums.start(ctx, ctx.head, ctx.saved_tensors[0])
        _sweep(ctx, upstream_TK / ctx.temperature, sums)
        return *sums.hand_out(ctx.head), *(None,) * 3


def _sweep(ctx: Any, slopes_TK: Tensor, sums: GradientSums) -> None:
    """Recompute the logits, and accumulate `onehot @ slopes - sum(slopes) softmax` in `sums`."""
    head: VocabularyHead = ctx.head
    total: RowStatistics = ctx.total
    hidden_TD, ids_TK, logprobs_TK = ctx.saved_tensors
    backend = backend_of(head)
    chunks = head.chunks(hidden_TD.shape[0])
    logits = logits_buffer(hidden_TD, chunks[0].stop, head.num_true_rows, head.compute_dtype)
    tiles = backend.make_tile(logits, tile_dtype(head.weight_VD))
    cap_slopes = slopes_buffer(head, logits)
    slope_T = slopes_TK.sum(-1)
    for rows in chunks:
        z_CV = logits[: rows.stop - rows.start]
        tile_CV = tiles[: rows.stop - rows.start]
        compute_logits(head, hidden_TD[rows], ctx.temperature, z_CV, cap_slopes)
        backend.softmax_tile(z_CV, tile_CV, total.rows(rows), -slope_T[rows])
        entries_CK = _entries(ids_TK[rows], slopes_TK[rows], logprobs_TK[rows])
        place(head, tile_CV, ids_TK[rows], entries_CK)
        through_cap(head, tile_CV, cap_slopes)
        sums.add(head, hidden_TD, rows, tile_CV)


def _entries(ids_CK: Tensor, slopes_CK: Tensor, logprobs_CK: Tensor) -> Tensor:
    """Compute the logits' gradient at the ids: own - p (own + others).

    `own` is the id's slope, summed over its repeats in the row. The equivalent form -own expm1(log
    p) - p others avoids cancellation when p is close to 1.
    """
    own_CK = _summed_over_repeats(ids_CK, slopes_CK)
    others_CK = slopes_CK.sum(-1, keepdim=True) - own_CK
    return -own_CK * logprobs_CK.expm1() - logprobs_CK.exp() * others_CK


def _summed_over_repeats(ids_CK: Tensor, slopes_CK: Tensor) -> Tensor:
    """For each ID of a row, sum the slopes of all its occurrences, using a sort."""
    sorted_CK, order_CK = ids_CK.sort(-1)
    runs_CK = (sorted_CK.diff(prepend=sorted_CK[:, :1]) != 0).cumsum(-1)
    sums_CK = torch.zeros_like(slopes_CK)
    sums_CK.scatter_add_(1, runs_CK, slopes_CK.gather(1, order_CK))
    return torch.empty_like(slopes_CK).scatter_(1, order_CK, sums_CK.gather(1, runs_CK))
