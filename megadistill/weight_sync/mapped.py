"""Pieces of weights in memory that the workers of the trainer's machine map and copy from.

Of a GPU it is named by CUDA's handles for other processes, on a CPU it is a file without a name. What a piece
lies in, and who has copied it, stands in the store where the processes have met.
"""

import base64
import itertools
import json
import os
import time
import weakref
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing import reductions

POLL_S = 0.0005
LEAST_BYTES = 64 << 20
"""Of a buffer: few pieces are larger."""

_reductions: Any = reductions  # which have no types

Offer = list[Any]
"""How another process opens a buffer: strings and numbers."""


@dataclass(frozen=True, slots=True)
class Buffer:
    """Memory of the trainer's, with an offer for each worker."""

    memory: Tensor
    offers: list[Offer]

    @classmethod
    def new(cls, size: int, device: torch.device, num_workers: int) -> "Buffer":
        """Of `size` bytes. CUDA counts openings, each of which wants an offer of its own."""
        if device.type == "cuda":
            memory = torch.empty(size, dtype=torch.uint8, device=device)
            return cls(memory, [_offer_of(memory) for _ in range(num_workers)])
        file = os.memfd_create("weights")
        path = f"/proc/{os.getpid()}/fd/{file}"
        memory = _mapped(path, size)
        weakref.finalize(memory, os.close, file)
        return cls(memory, [[path, size]] * num_workers)


class MappedPieces:
    """Stands in for torch's process group where a `Link` needs no more than broadcasts from rank 0."""

    def __init__(self, store: Any, rank: int, num_workers: int) -> None:
        self._store = store  # torch's, which has no types
        self._rank = rank
        self._num_workers = num_workers
        self._numbers = itertools.count()
        self._buffers: dict[int, Buffer] = {}
        self._opened: dict[int, tuple[Offer, Tensor]] = {}

    def broadcast(self, pieces: list[Tensor], options: object = None) -> "Taken":
        """Offer the one piece, or fill it with what the trainer offers. Of two pieces one may be under way."""
        (piece,), number = pieces, next(self._numbers)
        key, place = f"piece/{number}", number % 2
        if self._rank == 0:
            buffer = self._buffers.get(place)
            if buffer is None or len(buffer.memory) < len(piece):
                size = max(LEAST_BYTES, len(piece))
                buffer = Buffer.new(size, piece.device, self._num_workers)
                self._buffers[place] = buffer
            buffer.memory[: len(piece)] = piece
            _finish(piece.device)
            self._store.set(key, json.dumps(buffer.offers))
            return Taken(self._store, key, self._num_workers)
        offer = json.loads(self._store.get(key))[self._rank - 1]
        known, memory = self._opened.get(place, (None, None))
        if offer != known or memory is None:
            memory = _open(offer)
            self._opened[place] = offer, memory
        piece.copy_(memory[: len(piece)])
        _finish(piece.device)
        self._store.add(f"{key}/taken", 1)
        return Taken(self._store, key, 0)


class Taken:
    """As torch's `Work`: whether so many workers have copied a piece."""

    def __init__(self, store: Any, key: str, count: int) -> None:
        self._store, self._key, self._missing = store, key, count

    def is_completed(self) -> bool:
        if self._missing and self._store.add(f"{self._key}/taken", 0) == self._missing:
            self._store.delete_key(f"{self._key}/taken")
            self._store.delete_key(self._key)
            self._missing = 0
        return not self._missing

    def wait(self) -> None:
        while not self.is_completed():
            time.sleep(POLL_S)


def _finish(device: torch.device) -> None:
    """Wait for copies that a GPU has only been told to make."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def _mapped(path: str, size: int) -> Tensor:
    return torch.from_file(path, shared=True, size=size, dtype=torch.uint8)


def _offer_of(memory: Tensor) -> Offer:
    """CUDA's handles, and which GPU it is, whatever its number is elsewhere."""
    *_, handle, size, start, _, counter, counter_at, event, waits = _reductions.reduce_tensor(
        memory
    )[1]
    gpu = str(torch.cuda.get_device_properties(memory.device).uuid)
    names = [base64.b64encode(one).decode() for one in (handle, counter, event)]
    return [gpu, size, start, counter_at, waits, *names]


def _open(offer: Offer) -> Tensor:
    if len(offer) == 2:
        return _mapped(*offer)
    gpu, size, start, counter_at, waits, *names = offer
    handle, counter, event = map(base64.b64decode, names)
    visible = range(torch.cuda.device_count())
    number = [str(torch.cuda.get_device_properties(one).uuid) for one in visible].index(gpu)
    kind = torch.Tensor, (size,), (1,), 0, torch.storage.TypedStorage, torch.uint8, number
    rest = False, counter, counter_at, event, waits
    memory: Tensor = _reductions.rebuild_cuda_tensor(*kind, handle, size, start, *rest)
    return memory
