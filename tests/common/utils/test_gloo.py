"""Collectives of our own between real processes, against torch's."""

import pytest
import torch
import torch.distributed as dist

from megadistill.common.utils import gloo
from tests.models.megatron.worlds import run_world

pytestmark = pytest.mark.multi

SHARE = 3 * gloo.CHUNK_NUMEL // 2
"""Of each rank: a whole piece, and a part of one."""


def differences(dtype: torch.dtype) -> tuple[float, float, bool]:
    """Of ours from torch's, largest over all ranks; and whether others' parts are left alone."""
    rank, size = dist.get_rank(), dist.get_world_size()
    world = dist.group.WORLD
    assert world is not None
    generator = torch.Generator().manual_seed(rank)
    whole = torch.randn(size * SHARE, generator=generator).to(dtype)
    before, expected = whole.clone(), torch.empty(SHARE, dtype=dtype)
    dist.reduce_scatter_tensor(expected, whole.clone())
    own = whole[rank * SHARE :][:SHARE]
    gloo.reduce_scatter(own, whole, op=dist.ReduceOp.SUM, group=world, async_op=False)
    summed = (own - expected).abs().max().double()
    before[rank * SHARE :][:SHARE] = own
    is_alone = torch.tensor(float(torch.equal(whole, before)))

    together = torch.empty_like(whole)
    dist.all_gather_into_tensor(together, own.clone())
    gloo.all_gather(whole, own, group=world, async_op=False)
    gathered = (whole - together).abs().max().double()
    for value, kind in (
        (summed, dist.ReduceOp.MAX),
        (gathered, dist.ReduceOp.MAX),
        (is_alone, dist.ReduceOp.MIN),
    ):
        dist.all_reduce(value, kind)
    return float(summed), float(gathered), bool(is_alone)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_two_rank_reduce_and_gather_are_bitwise_identical_to_torch(dtype: torch.dtype) -> None:
    assert run_world(differences, 2, dtype) == (0, 0, True)


def test_three_rank_results_differ_only_by_summation_order() -> None:
    summed, gathered, is_alone = run_world(differences, 3, torch.float32)
    assert summed < 1e-6
    assert gathered == 0
    assert is_alone
