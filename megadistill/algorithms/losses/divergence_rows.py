"""Metric keys and row helpers that the losses share.

Shape suffixes: W weighted rows, S a subset of them, D hidden size.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from megadistill.algorithms.losses.head import VocabularyHead, weighted_nll
from megadistill.types import MicroBatch

LOSS = "divergence/loss"
"""The divergence's contribution to the loss: the sum of weight x T^2 x divergence."""
NATS = "divergence/nats_sum"
"""The unweighted sum of the divergences."""
ROWS = "divergence/rows"
LOGPROBS = "logprobs"
"""The student's log-prob of each row's target. Unlike the other metrics, it is `[W]`, not a sum."""


def sums_of(
    values: Mapping[str, Tensor], batch: MicroBatch, places: Tensor | None = None
) -> dict[str, Tensor]:
    """Sum each `[S]` tensor over all rows, and as `BRANCH/name` over each branch's rows.

    `places` selects the S rows among the W rows. The default is all of them, in order.
    """
    sums = {name: value_S.sum() for name, value_S in values.items()}
    for branch, rows_W in batch.branches.items():
        rows_W = rows_W.to(batch.weights_W.device)
        mask_S = rows_W if places is None else rows_W[places]
        sums |= {f"{branch}/{name}": (value_S * mask_S).sum() for name, value_S in values.items()}
    return sums


def nonzero_weight_mask(batch: MicroBatch) -> Tensor:
    """Return a bool `[W]` mask of the rows with a nonzero divergence weight."""
    if batch.divergence_weights_W is None:
        return torch.zeros_like(batch.rows_W, dtype=torch.bool)
    return batch.divergence_weights_W != 0


def nothing(head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch) -> Tensor:
    """Return a zero loss that still has the model and the LM head in its autograd graph.

    Their collectives and Megatron's gradient hooks must run for every micro-batch, even one without
    weighted rows.
    """
    zero_1 = torch.zeros_like(batch.weights_W[:1])
    return weighted_nll(head, hidden_WD[:1], batch.targets_W[:1], zero_1)[0]
