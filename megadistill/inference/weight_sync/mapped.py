"""Weight sync through shared memory, for engine workers on the trainer's machine.

GPU buffers are shared through CUDA IPC handles, and CPU buffers through anonymous files. The
rendezvous store says which buffer holds a piece and how many workers have copied it.
"""

import base64
import ctypes
import itertools
import json
import os
import re
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing import reductions

POLL_S = 0.0005
MIN_BUFFER_BYTES = 64 << 20
"""The minimum size of a buffer. It fits a whole piece, so buffers are not reallocated."""

_reductions: Any = reductions  # This module is untyped.
_allocator: Any = torch._C  # PyTorch has no public way to change the allocator's settings.

Offer = list[Any]
"""The JSON values that another process needs to open a buffer."""


@dataclass(frozen=True, slots=True)
class Buffer:
    """A buffer in the trainer's memory, with one offer per worker."""

    memory: Tensor
    offers: list[Offer]

    @classmethod
    def new(cls, size: int, device: torch.device, num_workers: int) -> Buffer:
        """Allocate `size` bytes. Each worker gets its own offer, because CUDA counts references."""
        if device.type == "cuda":
            with without_expandable_segments():
                memory = torch.empty(size, dtype=torch.uint8, device=device)
            return cls(memory, [_offer_of(memory) for _ in range(num_workers)])
        file = _anonymous_file()
        path = f"/proc/{os.getpid()}/fd/{file}"
        memory = _mapped(path, size)
        weakref.finalize(memory, os.close, file)
        return cls(memory, [[path, size]] * num_workers)


class MappedPieces:
    """A stand-in for a PyTorch process group that supports only broadcasts from rank 0."""

    def __init__(self, store: Any, rank: int, num_workers: int) -> None:
        self._store = store  # PyTorch's stores are untyped.
        self._rank = rank
        self._num_workers = num_workers
        self._numbers = itertools.count()
        self._buffers: dict[int, Buffer] = {}
        self._opened: dict[int, tuple[Offer, Tensor]] = {}

    def broadcast(self, pieces: list[Tensor], options: object = None) -> Taken:
        """Offer a single piece on the trainer, or copy it on a worker.

        Two buffers alternate, so the previous piece may still be in flight.
        """
        (piece,) = pieces
        number = next(self._numbers)
        key = f"piece/{number}"
        slot = number % 2
        if self._rank == 0:
            buffer = self._buffers.get(slot)
            if buffer is None or len(buffer.memory) < len(piece):
                size = max(MIN_BUFFER_BYTES, len(piece))
                buffer = Buffer.new(size, piece.device, self._num_workers)
                self._buffers[slot] = buffer
            buffer.memory[: len(piece)] = piece
            _synchronize(piece.device)
            self._store.set(key, json.dumps(buffer.offers))
            return Taken(self._store, key, self._num_workers)
        offer = json.loads(self._store.get(key))[self._rank - 1]
        opened_offer, memory = self._opened.get(slot, (None, None))
        if offer != opened_offer or memory is None:
            memory = _open(offer)
            self._opened[slot] = offer, memory
        piece.copy_(memory[: len(piece)])
        _synchronize(piece.device)
        self._store.add(f"{key}/taken", 1)
        return Taken(self._store, key, 0)


class Taken:
    """A handle like PyTorch's `Work`, which completes when `count` workers have copied a piece."""

    def __init__(self, store: Any, key: str, count: int) -> None:
        self._store = store
        self._key = key
        self._missing = count

    def is_completed(self) -> bool:
        if self._missing and self._store.add(f"{self._key}/taken", 0) == self._missing:
            self._store.delete_key(f"{self._key}/taken")
            self._store.delete_key(self._key)
            self._missing = 0
        return not self._missing

    def wait(self) -> None:
        while not self.is_completed():
            time.sleep(POLL_S)


@contextmanager
def without_expandable_segments() -> Iterator[None]:
    """Allocate plain CUDA memory in this block, whatever the user's allocator settings are.

    Opening another process's expandable segment needs ptrace permission, which many containers and
    sites deny (PyTorch issue 165685).
    """
    settings = _allocator._accelerator_getAllocatorSettings()
    plain = re.sub(r"expandable_segments\s*:\s*True", "expandable_segments:False", settings)
    if plain == settings:
        yield
        return
    # Pass all the settings, because PyTorch resets some of those that are left out.
    _allocator._accelerator_setAllocatorSettings(plain)
    try:
        yield
    finally:
        _allocator._accelerator_setAllocatorSettings(settings)


def _synchronize(device: torch.device) -> None:
    """Wait for the queued copies, but not for NCCL's stream, which a dead peer would block."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


def _anonymous_file() -> int:
    """Open a file in memory. Portable builds of Python, such as conda's, lack `os.memfd_create`."""
    close_on_exec = 1
    file: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"weights", close_on_exec)
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return file


def _mapped(path: str, size: int) -> Tensor:
    return torch.from_file(path, shared=True, size=size, dtype=torch.uint8)


def _offer_of(memory: Tensor) -> Offer:
    """Return the buffer's CUDA IPC handles and its GPU's UUID, since indices differ by process."""
    _, ipc_args = _reductions.reduce_tensor(memory)
    *_, handle, size, start, _, counter, counter_offset, event, needs_event_sync = ipc_args
    gpu = str(torch.cuda.get_device_properties(memory.device).uuid)
    handles = [base64.b64encode(raw).decode() for raw in (handle, counter, event)]
    return [gpu, size, start, counter_offset, needs_event_sync, *handles]


def _open(offer: Offer) -> Tensor:
    if len(offer) == 2:
        return _mapped(*offer)
    gpu, size, start, counter_offset, needs_event_sync, *handles = offer
    handle, counter, event = map(base64.b64decode, handles)
    visible = range(torch.cuda.device_count())
    uuids = [str(torch.cuda.get_device_properties(index).uuid) for index in visible]
    memory: Tensor = _reductions.rebuild_cuda_tensor(
        torch.Tensor,
        (size,),  # Shape
        (1,),  # Stride
        0,  # Offset within the storage
        torch.storage.TypedStorage,
        torch.uint8,
        uuids.index(gpu),
        handle,
        size,
        start,
        False,  # requires_grad
        counter,
        counter_offset,
        event,
        needs_event_sync,
    )
    return memory
