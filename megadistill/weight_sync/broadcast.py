"""Weights from the trainer's memory into that of every engine's workers, without files.

The trainer's tensors go piece by piece: one broadcast takes a piece to all workers while the next is
gathered, so that nobody holds the model twice. What is in a piece stands in the store where the processes
have met. The group is gloo's on a CPU and NCCL's between GPUs, and within a machine pieces can be mapped instead
(`mapped.py`); all else is the same.
"""

import itertools
import json
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.rollout.wire import Meeting
from megadistill.support.gloo import open_device
from megadistill.weight_sync.checksum import Checksum, bytes_of
from megadistill.weight_sync.mapped import MappedPieces

PIECE_BYTES = 64 << 20
"""gloo's broadcasts to two receivers on one host took 2.1 GB/s with it, 1.1 GB/s with 1 MiB."""
MEETING = timedelta(minutes=2)
"""For all to join the group, which they do when they have nothing else to do."""
POLL_S = 0.0005

ALIGNED = 16
"""Of each tensor's bytes in a piece, so that they can be read as numbers where they lie."""

Content = list[tuple[str, str, list[int], int, int]]
"""Name, type, shape, first byte and number of bytes of each tensor in a piece."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sent:
    """One version of the weights, as it went to the engines."""

    num_bytes: int
    checksum: str


class Link:
    """This process's place in a group of its own: the trainer is number 0, worker n number n + 1."""

    def __init__(self, meeting: Meeting, rank: int, device: torch.device) -> None:
        """Meet the others; raises `RuntimeError` when one does not come."""
        self.device = device
        self.timeout = timedelta(seconds=meeting.timeout_s)
        self.keys = (f"weights/{number}" for number in itertools.count())
        """In the store, where what is in each piece stands; gloo has its own there."""
        self.posted: list[str] = []
        store = dist.TCPStore(  # type: ignore[attr-defined]
            meeting.host, meeting.port, is_master=False, timeout=MEETING
        )
        self.store = dist.PrefixStore(meeting.key, store)  # type: ignore[attr-defined]
        size = meeting.num_workers + 1
        if meeting.mapped:
            self._group: Any = MappedPieces(self.store, rank, meeting.num_workers)
        elif device.type == "cuda":
            nccl = dist.ProcessGroupNCCL.Options()
            nccl._timeout = self.timeout  # it connects when it is first used
            self._group = dist.ProcessGroupNCCL(self.store, rank, size, nccl)
        else:
            gloo = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
            gloo._timeout = MEETING
            gloo._devices = [open_device(meeting.own_host)]
            self._group = dist.ProcessGroupGloo(self.store, rank, size, gloo)
        self.store.set_timeout(self.timeout)

    def broadcast(self, piece: Tensor) -> Any:
        """Begin to send the piece, or to receive into it; returns torch's `Work`."""
        options = dist.BroadcastOptions()
        options.rootRank = options.rootTensor = 0
        options.timeout = self.timeout
        return self._group.broadcast([piece], options)


def send(link: Link, tensors: Iterable[tuple[str, Tensor]], look: Callable[[], None]) -> Sent:
    """Send `tensors`, which are consumed one by one, to all workers; they must have had the last.

    `look` is called while a piece is on its way, and raises when a worker has failed.
    """
    while link.posted:
        link.store.delete_key(link.posted.pop())
    total, num_bytes, under_way = Checksum(), 0, None
    pieces = itertools.chain(_pieces(tensors, link.device, total), [([], None)])
    for content, piece in pieces:
        link.posted.append(next(link.keys))
        link.store.set(link.posted[-1], json.dumps(content))
        work = None if piece is None else link.broadcast(piece)
        _wait(under_way, look)  # its buffer is the next to be filled
        under_way = work
        num_bytes += sum(size for *_, size in content)
    return Sent(num_bytes=num_bytes, checksum=total.hexdigest())


def receive(link: Link) -> Iterator[tuple[str, Tensor]]:
    """What the trainer sends, tensor by tensor; their memory is the caller's.

    Raises `RuntimeError` when the trainer falls silent or is gone.
    """
    for key in link.keys:
        try:
            content: Content = json.loads(link.store.get(key))
            if not content:
                return
            *_, start, size = content[-1]
            piece = torch.empty(start + size, dtype=torch.uint8, device=link.device)
            link.broadcast(piece).wait()
        except RuntimeError as error:  # the only one of torch's
            raise RuntimeError(
                f"{key} did not come from the trainer, which may be silent for "
                f"{link.timeout.total_seconds():g} s: {error}"
            ) from error
        for name, dtype, shape, start, size in content:
            yield name, piece[start : start + size].view(getattr(torch, dtype)).view(shape)


def _pieces(
    tensors: Iterable[tuple[str, Tensor]], device: torch.device, total: Checksum
) -> Iterator[tuple[Content, Tensor]]:
    """Pieces and what is in them; each holds until the next but one is asked for.

    Small tensors are copied behind each other into one of two buffers, larger ones go as they lie.
    """
    buffers = itertools.cycle(
        [torch.empty(PIECE_BYTES, dtype=torch.uint8, device=device) for _ in range(2)]
    )
    buffer, used = next(buffers), 0
    content: Content = []
    for name, tensor in tensors:
        total.add(name, tensor)
        plain = bytes_of(tensor)
        kind = name, str(tensor.dtype).removeprefix("torch."), list(tensor.shape)
        start = -(-used // ALIGNED) * ALIGNED
        if content and start + len(plain) > PIECE_BYTES:
            yield content, buffer[:used]
            buffer, start, used, content = next(buffers), 0, 0, []
        if len(plain) > PIECE_BYTES:
            yield [(*kind, 0, len(plain))], plain
            continue
        used = start + len(plain)
        buffer[start:used] = plain
        content.append((*kind, start, len(plain)))
    if content:
        yield content, buffer[:used]


def _wait(work: Any, look: Callable[[], None]) -> None:
    """Until a piece has arrived everywhere; NCCL would not notice that somebody is gone."""
    if work is None:
        return
    while not work.is_completed():
        look()
        time.sleep(POLL_S)
    work.wait()
