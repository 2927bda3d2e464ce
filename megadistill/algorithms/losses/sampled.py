"""The policy gradient loss on sampled tokens, of which cross-entropy is a special case.

Shape suffixes: W weighted rows, C rows of one chunk, D hidden size, M per-token constants.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from megadistill.algorithms.losses.divergence_rows import LOGPROBS, sums_of
from megadistill.algorithms.losses.head import VocabularyHead, weighted_nll
from megadistill.algorithms.losses.head.nll import NllStatistics
from megadistill.types import FloatArray, MicroBatch

Weigh = Callable[[FloatArray, FloatArray], FloatArray]
"""`(logprobs_C, known_CM) -> weights_C`: computes token weights from the student's log-probs."""


def policy_gradient(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch, *, weigh: Weigh | None = None
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `-sum_t c_t log pi(y_t)` with frozen token weights c_t.

    In CaMOPD (arXiv:2605.27115) Eq. (9), and Eq. (2) for vanilla MOPD, c_t = r_b w_t A_t /
    (|S_b| T_i), with the masked importance weight w_t and the advantage A_t = log pi_T(y_t) -
    log pi(y_t). In supervised fine-tuning, c_t = 1 / (N T_i).

    The weights are `batch.weights_W`, unless `weigh` computes them from the log-probs of this
    forward pass. In that case the metrics also include each row's log-prob.
    """

    def weigh_chunk(rows: slice, logprobs_C: Tensor) -> Tensor:
        # Copying a few numbers per row to the host is cheap next to the chunk's matmuls.
        assert weigh is not None
        assert batch.known_WM is not None
        weights_C = weigh(logprobs_C.cpu().numpy(), batch.known_WM[rows].cpu().numpy())
        return torch.from_numpy(weights_C).to(logprobs_C)

    weights_W = weigh_chunk if weigh else batch.weights_W
    loss, statistics = weighted_nll(head, hidden_WD, batch.targets_W, weights_W)
    per_row = {LOGPROBS: statistics.logprobs_T} if weigh else {}
    return loss, sums_of(token_statistics(statistics), batch) | per_row


def masked_cross_entropy(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `policy_gradient` with fixed weights, and its metrics over the weighted rows only.

    The other rows are the context between two answers of a conversation.
    """
    loss, statistics = weighted_nll(head, hidden_WD, batch.targets_W, batch.weights_W)
    is_trained_W = batch.weights_W != 0
    rows = {name: row_W * is_trained_W for name, row_W in token_statistics(statistics).items()}
    return loss, sums_of(rows, batch)


def token_statistics(statistics: NllStatistics) -> dict[str, Tensor]:
    """Return the per-row values that every loss on sampled tokens sums for the logs."""
    return {
        "train/entropy_sum": statistics.entropy_T,
        "train/logprob_sum": statistics.logprobs_T,
        "train/rows": torch.ones_like(statistics.entropy_T),
    }
