"""Collects the per-row results of a replica's micro-batches into host arrays, one per span.

Shape legend: R scored tokens of a span, W rows of a micro-batch, C columns of a table.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from megadistill.models.megatron.transport import sum_in_replica
from megadistill.models.megatron.world import World
from megadistill.types import FloatArray, MicroBatch, TokenSpan


class Tables:
    """Host tables with one row for each scored token of `spans`."""

    def __init__(self, spans: Sequence[TokenSpan], world: World) -> None:
        self._spans = spans
        self._world = world
        self._starts = np.cumsum([0, *(span.num_scored for span in spans)]).tolist()

    def new(self, num_columns: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Return a table of zeros."""
        return torch.zeros(self._starts[-1], num_columns, dtype=dtype)

    def rows(self, batch: MicroBatch) -> Tensor:
        """Return the table row of each of the micro-batch's rows, on the micro-batch's device."""
        positions_W = batch.position_ids_T[batch.rows_W]
        indices = [positions_W[:0]]
        parts = torch.split(positions_W, list(batch.rows_per_sample)) if batch.sample_ids else ()
        for index, positions in zip(batch.sample_ids, parts, strict=True):
            indices.append(scored_indices(self._spans[index], positions) + self._starts[index])
        return torch.cat(indices)

    def write(self, table: Tensor, rows_W: Tensor, values_WC: Tensor) -> None:
        """Write a micro-batch's values, unless another rank of the replica writes the same ones."""
        if self._world.is_reporting_rank and table.shape[1]:
            table[rows_W.cpu()] = values_WC.cpu().to(table.dtype)

    def by_span(self, table: Tensor) -> list[Tensor]:
        """Complete the table on all ranks of the replica, and return `[R, C]` views of it.

        Each row was written by exactly one rank, so summing over ranks is exact.
        """
        sum_in_replica(table, self._world)
        return [table[start:end] for start, end in pairwise(self._starts)]

    def vectors(self, written: Sequence[tuple[Tensor, Tensor]]) -> list[FloatArray]:
        """Turn pairs of table rows `[W]` and values `[W]` into an fp32 `[R]` array per span."""
        table = self.new(1)
        for rows_W, values_W in written:
            self.write(table, rows_W, values_W[:, None])
        return [part[:, 0].numpy() for part in self.by_span(table)]


def scored_indices(span: TokenSpan, positions_W: Tensor) -> Tensor:
    """Return the index among the span's scored tokens of the token that each position predicts."""
    offsets_W = positions_W - first_position(span)
    if span.response_mask is None:
        return offsets_W
    indices = torch.from_numpy(span.response_mask.cumsum() - 1)
    return indices.to(offsets_W.device, non_blocking=True)[offsets_W]


def first_position(span: TokenSpan) -> int:
    """Return the position whose hidden state predicts the span's first response token."""
    return len(span.token_ids_N) - span.num_response_tokens - 1
