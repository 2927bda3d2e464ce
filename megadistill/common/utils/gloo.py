"""Faster Gloo collectives for CPU training, and one I/O thread for all process groups.

Between two processes on one host, with the 134.5M parameters of SmolLM2-135M, Gloo's all-gather
took 0.33 s (bf16) and its reduce-scatter 0.74 s (fp32). The functions here take 0.08 s and 0.21 s.
"""

import functools
import os
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroupGloo

CHUNK_NUMEL = 1 << 22
"""Elements exchanged at a time: few enough to be summed while they are still in the CPU cache."""


class GlooOfOneDevice(ProcessGroupGloo):
    """A Gloo process group that shares one device, and so one I/O thread, with all the others.

    Assign it to `torch.distributed.distributed_c10d.ProcessGroupGloo`, which creates every new
    group. By default each group has its own thread that wakes up 100 times per second. Megatron
    opens about 30 groups and vLLM about 12, which made an idle trainer use 4% of a core.
    """

    def __init__(
        self, store: Any, rank: int, size: int, timeout: timedelta, **settings: Any
    ) -> None:
        """Create the group, with the same arguments as `ProcessGroupGloo`.

        `settings` are further options, such as torch 2.14's `enable_reconfigure`.
        """
        options = ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        for name, value in settings.items():
            setattr(options, name, value)
        options._devices = [_device()]
        options._timeout = timeout
        super().__init__(store, rank, size, options)


@functools.cache
def _device() -> Any:
    return open_device()


def open_device(host: str | None = None) -> Any:
    """Create a Gloo device on the interface in GLOO_SOCKET_IFNAME, or else at `host`'s address.

    Single-node trainers set the variable to `lo`. That value is ignored when `host` is given,
    because other hosts cannot reach the loopback interface.
    """
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    if interface and (host is None or interface != "lo"):
        return ProcessGroupGloo.create_device(interface=interface)
    if host is not None:
        return ProcessGroupGloo.create_device(hostname=host)
    return ProcessGroupGloo.create_default_device()


def all_gather(
    whole: Tensor, own: Tensor, *, group: dist.ProcessGroup, async_op: bool
) -> Any:  # `Work` or None; torch's collectives are untyped too.
    """All-gather in place: `own` must be a view of this rank's chunk of `whole`.

    Equivalent to `torch.distributed.all_gather_into_tensor`, which is used if `async_op` is set.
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
    """Reduce-scatter a sum in place: `own` must be a view of this rank's chunk of `whole`.

    The other chunks are not modified. Contributions are added in the order rank - 1, rank - 2, and
    so on. Equivalent to `torch.distributed.reduce_scatter_tensor`, which is used if `async_op` is
    set.
    """
    if async_op:
        return dist.reduce_scatter_tensor(own, whole, op, group, async_op=True)
    rank, size = group.rank(), group.size()
    parts = whole.chunk(size)
    assert op == dist.ReduceOp.SUM
    assert own.data_ptr() == parts[rank].data_ptr()
    received = own.new_empty(min(CHUNK_NUMEL, len(own)))
    for start in range(0, len(own), CHUNK_NUMEL):
        total = own[start : start + CHUNK_NUMEL]
        for hop in range(1, size):
            destination, source = (rank + hop) % size, (rank - hop) % size
            send_request = dist.isend(
                parts[destination][start : start + CHUNK_NUMEL], group=group, group_dst=destination
            )
            assert send_request is not None, "this rank must belong to the group"
            dist.recv(received[: len(total)], group=group, group_src=source)
            send_request.wait()
            total += received[: len(total)]
    return None
