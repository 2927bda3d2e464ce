"""gloo as CPUs do best with it: one thread for all connections, and quicker collectives on large tensors.

Between two processes on one host, with the 134.5M numbers of SmolLM2-135M, gloo's own all-gather took 0.33 s (bf16)
and its reduce-scatter 0.74 s (fp32); the functions here take 0.08 s and 0.21 s.
"""

import functools
import os
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroupGloo

PIECE = 1 << 22
"""Numbers that are exchanged at a time: few enough to be added while they are in the cache."""


class GlooOfOneDevice(ProcessGroupGloo):
    """Takes the place of `torch.distributed.distributed_c10d.ProcessGroupGloo`, which makes every new group.

    Else each group has a thread of its own, which wakes up a hundred times a second. Megatron opens some
    thirty groups, vLLM a dozen: a trainer that waits took 4 % of a core by that.
    """

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        """As `ProcessGroupGloo`."""
        options = ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices, options._timeout = [_device()], timeout
        super().__init__(store, rank, size, options)


@functools.cache
def _device() -> Any:
    return open_device()


def open_device(host: str | None = None) -> Any:
    """What gloo listens with: on the interface that GLOO_SOCKET_IFNAME names, else at `host`'s address.

    To reach another host the loopback does not count, which trainers of one node keep to.
    """
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    if interface and (host is None or interface != "lo"):
        return ProcessGroupGloo.create_device(interface=interface)
    if host is not None:
        return ProcessGroupGloo.create_device(hostname=host)
    return ProcessGroupGloo.create_default_device()


def all_gather(
    whole: Tensor, own: Tensor, *, group: dist.ProcessGroup, async_op: bool
) -> Any:  # `Work` or None, of which torch's functions say as much
    """`torch.distributed.all_gather_into_tensor` where `own` is this rank's part of `whole` already.

    It is torch's where it shall go on meanwhile.
    """
    if async_op:
        return dist.all_gather_into_tensor(whole, own, group=group, async_op=True)
    parts = whole.chunk(group.size())
    assert own.data_ptr() == parts[group.rank()].data_ptr()
    for rank, part in enumerate(parts):
        dist.broadcast(part, group=group, group_src=rank)
    return None


def reduce_scatter(
    own: Tensor, whole: Tensor, *, op: Any, group: dist.ProcessGroup, async_op: bool
) -> Any:
    """`torch.distributed.reduce_scatter_tensor` of sums where `own` is this rank's part of `whole`.

    The other parts stay as they are. What other ranks have is added from the one before this backwards.
    It is torch's where it shall go on meanwhile.
    """
    if async_op:
        return dist.reduce_scatter_tensor(own, whole, op, group, async_op=True)
    rank, size = group.rank(), group.size()
    parts = whole.chunk(size)
    assert op == dist.ReduceOp.SUM
    assert own.data_ptr() == parts[rank].data_ptr()
    received = own.new_empty(min(PIECE, len(own)))
    for start in range(0, len(own), PIECE):
        sum_ = own[start : start + PIECE]
        for hop in range(1, size):
            to, source = (rank + hop) % size, (rank - hop) % size
            sent = dist.isend(parts[to][start : start + PIECE], group=group, group_dst=to)
            assert sent is not None, "this rank is one of the group"
            dist.recv(received[: len(sum_)], group=group, group_src=source)
            sent.wait()
            sum_ += received[: len(sum_)]
    return None
