"""The processes that divide the rows of a fit among them, each with one device."""

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.launch.runtime.node_context import LOCALHOST, free_port
from megadistill.support.rendezvous import open_store

T = TypeVar("T")

TIMEOUT = timedelta(hours=6)
"""How long a rank waits for the others. Rank 0 samples the answers and writes the model alone."""


@dataclass(frozen=True, slots=True)
class Ranks:
    """This process's place among all. The default is a single process on the CPU."""

    rank: int = 0
    size: int = 1
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))

    @property
    def is_first(self) -> bool:
        return self.rank == 0

    def share(self, items: Sequence[T]) -> list[T]:
        """Return the items that this rank works on."""
        return list(items[self.rank :: self.size])

    def sum_(self, tensor: Tensor) -> None:
        """Replace a tensor on this rank's device by its sum over all ranks."""
        if self.size > 1:
            dist.all_reduce(tensor)

    def total(self, count: int) -> int:
        """Return the sum of a number over all ranks."""
        tensor = torch.tensor([count], device=self.device)
        self.sum_(tensor)
        return int(tensor.item())

    def of_first(self, number: int) -> int:
        """Return rank 0's number, which also waits for all ranks."""
        return self.total(number if self.is_first else 0)


def on_all_ranks(work: Callable[[Ranks], object], gpus: int) -> None:
    """Call `work` in one process per GPU, or in this one if there is one GPU or none.

    Under `torchrun`, this process is one of the ranks already. `work` must be picklable.
    """
    if gpus <= 1 or "WORLD_SIZE" in os.environ:
        with _joined(gpu=gpus > 0) as ranks:
            work(ranks)
        return
    arguments = (work, gpus, free_port(), logging.getLogger("megadistill").getEffectiveLevel())
    torch.multiprocessing.spawn(_run_rank, arguments, nprocs=gpus)  # type: ignore[attr-defined,no-untyped-call]


def _run_rank(rank: int, work: Callable[[Ranks], object], size: int, port: int, level: int) -> None:
    os.environ |= dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank))
    os.environ |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(size))
    os.environ |= {"MASTER_ADDR": LOCALHOST, "MASTER_PORT": str(port)}
    logging.basicConfig(format="%(message)s")
    logging.getLogger("megadistill").setLevel(level)
    torch.set_num_threads(max(1, torch.get_num_threads() // size))
    on_all_ranks(work, size)


@contextmanager
def _joined(*, gpu: bool) -> Iterator[Ranks]:
    device = torch.device("cpu")
    if gpu:
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    size = int(os.environ.get("WORLD_SIZE", "1"))
    if size == 1:
        yield Ranks(device=device)
        return
    backend = "nccl" if gpu else "gloo"
    rank = int(os.environ["RANK"])
    has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"  # torchrun hosts it.
    store = None if has_store else open_store(rank, size, TIMEOUT)
    dist.init_process_group(backend, timeout=TIMEOUT, store=store, rank=rank, world_size=size)
    try:
        yield Ranks(rank, size, device)
    finally:
        dist.destroy_process_group()
