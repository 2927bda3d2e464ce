"""Weight sync from the trainer's memory to every engine worker's, without files.

The tensors are packed into pieces. One piece is broadcast while the next is gathered, so no process
holds the model twice. Each piece's table of contents goes through the rendezvous store. The
broadcast uses Gloo on CPUs and NCCL on GPUs, or shared memory within one machine (`mapped.py`).
NCCL allows one rank per GPU, so a worker on the trainer's own GPU always uses shared memory.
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

from megadistill.common.utils.gloo import open_device
from megadistill.inference.rollout.wire import Meeting
from megadistill.inference.weight_sync.checksum import Checksum, bytes_of
from megadistill.inference.weight_sync.mapped import MappedPieces

PIECE_BYTES = 64 << 20
"""The size of a piece. Gloo broadcast 2.1 GB/s to two local receivers with it, 1.1 with 1 MiB."""
MEETING = timedelta(minutes=2)
"""The rendezvous timeout. It can be short, because all processes join while they are idle."""
POLL_S = 0.0005

ALIGNED = 16
"""The byte alignment of tensors in a piece, which lets receivers view them without a copy."""

Content = list[tuple[str, str, list[int], int, int]]
"""The name, dtype, shape, byte offset and byte size of each tensor in a piece."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sent:
    """The size and checksum of one weight version that was sent to the engines."""

    num_bytes: int
    checksum: str


class Link:
    """The process groups of weight sync. The trainer is rank 0, and worker n is rank n + 1."""

    def __init__(self, meeting: Meeting, rank: int, device: torch.device) -> None:
        """Join the group, and raise `RuntimeError` if another process does not arrive."""
        self.device = device
        self.timeout = timedelta(seconds=meeting.timeout_s)
        self.keys = (f"weights/{number}" for number in itertools.count())
        """The store keys of the pieces' tables of contents, prefixed to avoid Gloo's own keys."""
        self.posted: list[str] = []
        store = dist.TCPStore(  # type: ignore[attr-defined]
            meeting.host, meeting.port, is_master=False, timeout=MEETING
        )
        self.store = dist.PrefixStore(meeting.key, store)  # type: ignore[attr-defined]
        num_mapped = meeting.num_workers if meeting.mapped else int(meeting.shares_gpu)
        self._groups: list[Any] = []
        if num_mapped and rank <= num_mapped:
            self._groups.append(MappedPieces(self.store, rank, num_mapped))
        if num_mapped < meeting.num_workers and not 0 < rank <= num_mapped:
            size = meeting.num_workers - num_mapped + 1
            self._groups.append(self._connect(max(0, rank - num_mapped), size, meeting.own_host))
        self.store.set_timeout(self.timeout)

    def broadcast(self, piece: Tensor) -> list[Any]:
        """Start sending `piece`, or receiving into it, and return each group's `Work` handle."""
        options = dist.BroadcastOptions()
        options.rootRank = options.rootTensor = 0
        options.timeout = self.timeout
        return [group.broadcast([piece], options) for group in self._groups]

    def _connect(self, rank: int, size: int, host: str) -> Any:
        if self.device.type == "cuda":
            nccl = dist.ProcessGroupNCCL.Options()
            nccl._timeout = self.timeout  # NCCL connects on first use.
            return dist.ProcessGroupNCCL(self.store, rank, size, nccl)
        gloo = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        gloo._timeout = MEETING
        gloo._devices = [open_device(host)]
        return dist.ProcessGroupGloo(self.store, rank, size, gloo)


def send(link: Link, tensors: Iterable[tuple[str, Tensor]], look: Callable[[], None]) -> Sent:
    """Send `tensors` to all workers, consuming them one at a time.

    The workers must have finished receiving the previous version. `look` is polled during each
    transfer and should raise if a worker has failed.
    """
    while link.posted:
        link.store.delete_key(link.posted.pop())
    total = Checksum()
    num_bytes = 0
    in_flight: list[Any] = []
    for content, piece in _pieces(tensors, link.device, total):
        _post(link, content)
        # Otherwise, both shared buffers would grow to the size of the embedding, and stay so.
        for part in torch.split(piece, PIECE_BYTES):
            started = link.broadcast(part)
            _wait(in_flight, look)  # Its buffer is the next one to be filled.
            in_flight = started
        num_bytes += sum(size for *_, size in content)
    _post(link, [])
    _wait(in_flight, look)
    return Sent(num_bytes=num_bytes, checksum=total.hexdigest())


def receive(link: Link) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors that the trainer sends. The caller owns their memory.

    Raises `RuntimeError` if the trainer times out or has exited.
    """
    for key in link.keys:
        try:
            content, part_bytes = json.loads(link.store.get(key))
            if not content:
                return
            *_, start, size = content[-1]
            piece = torch.empty(start + size, dtype=torch.uint8, device=link.device)
            for part in torch.split(piece, part_bytes):
                for work in link.broadcast(part):
                    work.wait()
        except RuntimeError as error:  # PyTorch raises this type for every failure.
            raise RuntimeError(
                f"Did not receive {key} from the trainer "
                f"(timeout: {link.timeout.total_seconds():g} s): {error}"
            ) from error
        for name, dtype, shape, start, size in content:
            yield name, piece[start : start + size].view(getattr(torch, dtype)).view(shape)


def _post(link: Link, content: Content) -> None:
    """Announce the next piece and the size of its parts. Empty `content` ends the version."""
    link.posted.append(next(link.keys))
    link.store.set(link.posted[-1], json.dumps([content, PIECE_BYTES]))


def _pieces(
    tensors: Iterable[tuple[str, Tensor]], device: torch.device, total: Checksum
) -> Iterator[tuple[Content, Tensor]]:
    """Yield pieces with their tables of contents. A piece stays valid while the next is built.

    Small tensors are packed into one of two alternating buffers. Larger ones are sent without a
    copy.
    """
    buffers = itertools.cycle(
        [torch.empty(PIECE_BYTES, dtype=torch.uint8, device=device) for _ in range(2)]
    )
    buffer = next(buffers)
    used = 0
    content: Content = []
    for name, tensor in tensors:
        total.add(name, tensor)
        data = bytes_of(tensor)
        header = name, str(tensor.dtype).removeprefix("torch."), list(tensor.shape)
        start = -(-used // ALIGNED) * ALIGNED
        if content and start + len(data) > PIECE_BYTES:
            yield content, buffer[:used]
            buffer = next(buffers)
            start = used = 0
            content = []
        if len(data) > PIECE_BYTES:
            yield [(*header, 0, len(data))], data
            continue
        used = start + len(data)
        buffer[start:used] = data
        content.append((*header, start, len(data)))
    if content:
        yield content, buffer[:used]


def _wait(handles: list[Any], check_workers: Callable[[], None]) -> None:
    """Wait for a broadcast while checking the workers, since NCCL does not notice dead peers."""
    for work in handles:
        while not work.is_completed():
            check_workers()
            time.sleep(POLL_S)
        work.wait()
