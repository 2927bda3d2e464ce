"""Runs a function on several real processes that meet over gloo, and brings back what it returns."""

import multiprocessing
import os
import tempfile
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from megadistill.commands.verify.ranks import run_ranks
from tests.emulator.environment import NUM_GPUS

COLLECTIVE_TIMEOUT = timedelta(seconds=60)
STORE = "TEST_WORLD_STORE"
"""Names the file in which the ranks meet next."""

FORKED = "forkserver"
"""The start method whose processes need not import torch, Megatron-Core and PEFT again."""
multiprocessing.set_forkserver_preload(
    ["megadistill.models.megatron.trainer", "transformers.modeling_utils", "peft", "pytest"]
)


def run_world(function: Callable[..., Any], size: int, *args: Any, timeout_s: float = 240) -> Any:
    """Run `function(*args)` on `size` processes in one process group, and return rank 0's result.

    Raises `RuntimeError` if a rank fails or times out. The ranks are forked from a server that has
    already imported Megatron-Core.
    """
    method = "spawn" if NUM_GPUS in os.environ else FORKED
    with tempfile.TemporaryDirectory() as name:
        arguments = (f"{name}/store", function, args)
        return run_ranks(_join, size, *arguments, timeout_s=timeout_s, start_method=method)


def renew_world() -> None:
    """Close every process group and meet again; nothing to do for a process without a world.

    Each layout opens dozens of groups, which Megatron never closes, with three threads in each.
    """
    if not dist.is_initialized():
        return
    dist.barrier()
    dist.destroy_process_group()
    os.environ[STORE] += "+"
    _meet()


def _meet() -> None:
    """Meeting in a file needs no port that another process could take first."""
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = f"file://{os.environ[STORE]}"
    gpu = torch.device("cuda", rank) if os.environ.get(NUM_GPUS) else None
    if gpu is not None:
        torch.cuda.set_device(gpu)
    dist.init_process_group(
        "gloo" if gpu is None else "nccl",
        init_method=store,
        rank=rank,
        world_size=size,
        timeout=COLLECTIVE_TIMEOUT,
        device_id=gpu,
    )


def _join(store: str, function: Callable[..., Any], args: Sequence[Any]) -> Any:
    os.environ[STORE] = store
    # torch's flight recorder grows with each collective until it is full, which looks like a leak.
    os.environ["TORCH_FR_BUFFER_SIZE"] = "0"
    _meet()
    result = function(*args)
    dist.barrier()
    dist.destroy_process_group()
    return result
