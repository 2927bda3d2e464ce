"""The helper of our own tests: a broken world is reported, not waited for."""

import time

import pytest
import torch
import torch.distributed as dist

from tests.models.megatron.worlds import run_world

pytestmark = pytest.mark.multi


def add_ranks(base: int) -> int:
    total = torch.tensor(base + dist.get_rank())
    dist.all_reduce(total)
    return int(total)


def fail_on_rank_one() -> None:
    if dist.get_rank() == 1:
        raise LookupError("rank one is lost")
    dist.barrier()


def hang() -> None:
    time.sleep(600)


def test_the_result_of_rank_zero_is_returned() -> None:
    assert run_world(add_ranks, 2, 10) == 21


def test_the_rank_that_failed_first_is_reported() -> None:
    with pytest.raises(RuntimeError, match=r"(?s)rank 1 of 2.*rank one is lost"):
        run_world(fail_on_rank_one, 2)


def test_hanging_ranks_time_out() -> None:
    with pytest.raises(RuntimeError, match="3 s"):
        run_world(hang, 1, timeout_s=3)
