"""Helpers of version 0.2 that the engine no longer uses, kept for programs that import them."""

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.megatron.sample_shapes import check_shapes
from megadistill.megatron.tables import Tables
from megadistill.megatron.world import World
from megadistill.types import FloatArray, MicroBatch, Sample

SLAB_ELEMENTS = 2**26
"""The maximum number of elements in one all-reduce of `by_sample`."""


def check_samples(samples: Sequence[Sample], hidden_size: Callable[[str], int]) -> None:
    """Raise `ValueError` if there are no samples or their per-token arrays have the wrong shape."""
    if not samples:
        raise ValueError("samples: found none, expected at least one")
    check_shapes(samples, lambda teacher: [hidden_size(teacher)])


def by_sample(
    samples: Sequence[Sample], batches: Sequence[MicroBatch], told: Sequence[Tensor], world: World
) -> list[FloatArray]:
    """Regroup per-row values of a whole batch by sample, as fp32 `[R]` arrays on every rank.

    `told` has one `[W]` tensor for each local micro-batch that has rows.
    """
    spans = [sample.span for sample in samples]
    tables = Tables(spans, world)
    table = tables.new(1)
    if world.is_reporting_rank:
        for batch, values_W in zip([b for b in batches if len(b.rows_W)], told, strict=True):
            tables.write(table, tables.rows(batch), values_W[:, None])
    for slab in torch.split(table, SLAB_ELEMENTS):
        moved = slab.to(world.device)
        dist.all_reduce(moved)
        slab.copy_(moved)
    return [part[:, 0].numpy() for part in torch.split(table, [span.num_scored for span in spans])]
