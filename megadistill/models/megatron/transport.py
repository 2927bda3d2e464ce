"""Sends Python values that contain large host arrays between trainer ranks.

PyTorch's object collectives copy a whole value several times, and with NCCL also to the GPU. Here
arrays stay out of the pickle, and pass through the device one slab at a time.
"""

import io
import pickle
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.common.utils.signing import load_signed, signed_pickle
from megadistill.models.megatron.world import World

SLAB_BYTES = 2**26
"""The most that a rank sends, and the most that it receives, in one collective."""

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class ReplicaPeers:
    """This rank's connection to the other replicas. It implements `types.Peers`."""

    world: World

    @property
    def index(self) -> int:
        """This replica's position among the replicas."""
        return int(self.world.groups.dp.rank())

    @property
    def count(self) -> int:
        """The number of replicas."""
        return int(self.world.groups.dp.size())

    def gather[Value](self, value: Value) -> list[Value]:
        """Return the small `value` of each replica's leader, in replica order, on every rank."""
        values = [share(value, self.world)] * self.count
        if self.count > 1:
            dist.all_gather_object(values, values[0], group=self.world.groups.dp)
        return values

    def exchange[Value](self, outgoing: Mapping[int, Value]) -> dict[int, Value]:
        """Send values to this rank's counterparts in other replicas; return those received."""
        received = {self.index: outgoing[self.index]} if self.index in outgoing else {}
        if self.count == 1:
            return received
        headers: list[list[Bytes]] = [[] for _ in range(self.count)]
        arrays: list[list[Bytes]] = [[] for _ in range(self.count)]
        for receiver in outgoing.keys() - {self.index}:
            header, arrays[receiver] = _encode(outgoing[receiver])
            headers[receiver] = [np.frombuffer(header, np.uint8)]
        sizes = torch.tensor([_size(header) for header in headers], device=self.world.device)
        incoming_sizes = torch.empty_like(sizes)
        dist.all_to_all_single(incoming_sizes, sizes, group=self.world.groups.dp)
        incoming_headers = [np.empty(size, np.uint8) for size in incoming_sizes.tolist()]
        self._all_to_all(headers, [[header] for header in incoming_headers])
        opened = {i: _open(h.tobytes()) for i, h in enumerate(incoming_headers) if len(h)}
        self._all_to_all(arrays, [opened[i][1] if i in opened else [] for i in range(self.count)])
        for sender, (pickled, buffers) in opened.items():
            received[sender] = pickle.loads(pickled, buffers=buffers)
        return received

    def _all_to_all(
        self, outgoing: Sequence[Sequence[Bytes]], incoming: Sequence[Sequence[Bytes]]
    ) -> None:
        """Send `outgoing[i]` to replica i, and fill `incoming[i]` with what that replica sends."""
        device = self.world.device
        group = self.world.groups.dp
        sources = [_Stream(arrays) for arrays in outgoing]
        targets = [_Stream(arrays) for arrays in incoming]
        num_partners = max(sum(s.left > 0 for s in streams) for streams in (sources, targets))
        maxima = torch.tensor([num_partners, max(s.left for s in sources)], device=device)
        dist.all_reduce(maxima, dist.ReduceOp.MAX, group=group)
        num_partners, longest = maxima.tolist()
        quota = max(1, SLAB_BYTES // max(1, num_partners))
        for _ in range(0, longest, quota):
            sent = [min(quota, source.left) for source in sources]
            received = [min(quota, target.left) for target in targets]
            slab = torch.empty(sum(received), dtype=torch.uint8, device=device)
            dist.all_to_all_single(slab, _read(sources, sent).to(device), received, sent, group)
            _write(targets, received, slab)


def share[Value](value: Value, world: World) -> Value:
    """Return the leader's `value` on the ranks of its replica. Must be called on all of them."""
    group = world.replica_group
    if group.size() == 1:
        return value
    header, arrays = _encode(value) if world.is_leader else (b"", [])
    headers = [header]
    dist.broadcast_object_list(headers, group=group, group_src=0)
    if not world.is_leader:
        pickled, arrays = _open(headers[0])
    stream = _Stream(arrays)
    while size := min(SLAB_BYTES, stream.left):
        if world.is_leader:
            dist.broadcast(_read([stream], [size]).to(world.device), group=group, group_src=0)
        else:
            slab = torch.empty(size, dtype=torch.uint8, device=world.device)
            dist.broadcast(slab, group=group, group_src=0)
            _write([stream], [size], slab)
    return value if world.is_leader else pickle.loads(pickled, buffers=arrays)


def sum_in_replica(table: Tensor, world: World) -> None:
    """Sum a contiguous host tensor over the replica's ranks, in place."""
    if world.replica_group.size() == 1 or not table.numel():
        return
    for slab in torch.split(table.view(-1), max(1, SLAB_BYTES // table.element_size())):
        moved = slab.to(world.device)
        dist.all_reduce(moved, group=world.replica_group)
        slab.copy_(moved)


class _Stream:
    """Several arrays, read or written in order as if they were one."""

    def __init__(self, arrays: Sequence[Bytes]) -> None:
        self.left = _size(arrays)
        self._arrays = deque(arrays)

    def take(self, size: int) -> Iterator[Bytes]:
        """Yield views of the next `size` bytes."""
        self.left -= size
        while size:
            array = self._arrays.popleft()
            if len(array) > size:
                self._arrays.appendleft(array[size:])
            yield array[:size]
            size -= min(size, len(array))


def _views(streams: Sequence[_Stream], sizes: Sequence[int]) -> Iterator[Bytes]:
    for stream, size in zip(streams, sizes, strict=True):
        yield from stream.take(size)


def _read(streams: Sequence[_Stream], sizes: Sequence[int]) -> Tensor:
    """Copy the next `sizes` bytes of the streams into one slab."""
    return torch.from_numpy(np.concatenate([np.empty(0, np.uint8), *_views(streams, sizes)]))


def _write(streams: Sequence[_Stream], sizes: Sequence[int], slab: Tensor) -> None:
    """Copy a slab into the next `sizes` bytes of the streams."""
    rest = slab.cpu().numpy()
    for view in _views(streams, sizes):
        view[:] = rest[: len(view)]
        rest = rest[len(view) :]


def _size(arrays: Iterable[Bytes]) -> int:
    return sum(map(len, arrays))


class _Pickler(pickle.Pickler):
    """Pickles host tensors as NumPy arrays, whose memory can stay out of the pickle."""

    def reducer_override(self, obj: Any) -> Any:
        if not isinstance(obj, Tensor) or not obj.numel():
            return NotImplemented
        return _tensor, (obj.reshape(-1).view(torch.uint8).numpy(), obj.dtype, tuple(obj.shape))


def _tensor(data: Bytes, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
    return torch.from_numpy(data).view(dtype).view(shape)


def _encode(value: object) -> tuple[bytes, list[Bytes]]:
    """Return a signed header that describes `value`, and views of its arrays' memory."""
    buffers: list[pickle.PickleBuffer] = []
    pickled = io.BytesIO()
    _Pickler(pickled, protocol=5, buffer_callback=buffers.append).dump(value)
    arrays = [np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers]
    return signed_pickle((pickled.getvalue(), [len(array) for array in arrays])), arrays


def _open(header: bytes) -> tuple[bytes, list[Bytes]]:
    """Verify a header. Return its pickle, and empty arrays for the memory that it refers to."""
    pickled, sizes = load_signed(header)
    return pickled, [np.empty(size, np.uint8) for size in sizes]
