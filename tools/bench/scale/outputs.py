"""Synthetic model outputs, in place of everything that a GPU would compute.

Micro-batches are still planned and packed, and the outputs are still copied into the rank's tables.

Shape legend: W rows of a micro-batch, D hidden size, K token IDs, V vocabulary.
"""

from collections.abc import Callable, Iterable
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from megadistill.models.megatron import batches, scoring, training
from megadistill.types import MicroBatch, ScoreRequest
from tools.bench.scale.cases import Case
from tools.bench.scale.engines import token_logprobs
from tools.bench.scale.meters import CpuTimer


def use_synthetic_outputs(case: Case, unmeasured: CpuTimer) -> None:
    """Replace the forward and backward passes and the LM head for the rest of this process."""
    logprobs_V = torch.from_numpy(token_logprobs(case))
    hidden_D = torch.ones(case.hidden_size, dtype=torch.bfloat16)

    def forward(
        _: Any, micro_batches: Iterable[MicroBatch], __: Any, visit: Callable[..., Any]
    ) -> list[Any]:
        # An expanded row takes no host memory, like a tensor on the device.
        return [visit(hidden_D.expand(len(batch.rows_W), -1), batch) for batch in micro_batches]

    def forward_backward(_: Any, micro_batches: Iterable[MicroBatch], *__: Any) -> list[Any]:
        return [(batch.weights_W.sum(), {}) for batch in micro_batches]

    @unmeasured
    def columns(_: Any, __: Tensor, batch: MicroBatch, request: ScoreRequest) -> Tensor:
        logprobs_W1 = logprobs_V[batch.targets_W, None]
        logprobs_W1 -= 0.02 * torch.rand_like(logprobs_W1)  # Otherwise every gap would be 0.
        ids_WK = batch.targets_W[:, None] + torch.arange(request.top_k, dtype=torch.float32)
        num_given = 0 if batch.top_ids_WK is None else batch.top_ids_WK.shape[1]
        return torch.cat(
            [logprobs_W1, ids_WK, logprobs_W1.expand(-1, request.top_k + num_given)], 1
        )

    patch.object(scoring, "forward", forward).start()
    patch.object(scoring, "_columns", columns).start()
    patch.object(training, "forward_backward", forward_backward).start()
    patch.object(batches, "join_columns", lambda hidden, *_: hidden).start()  # On the device.
