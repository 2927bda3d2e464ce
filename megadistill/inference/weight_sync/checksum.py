"""A checksum of named tensors that the trainer and every engine compute in the same way."""

import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import torch
from safetensors import safe_open

from megadistill.types import Int64Array

FOLD_WORDS = 1021
"""The number of 64-bit words per row.

Rows are summed before the CRC, because a CRC of all bytes is six times slower. The length is prime
so that swapping two rows of a weight matrix changes the sum.
"""

MASK = (1 << 64) - 1


def tensor_checksum(name: str, tensor: torch.Tensor) -> int:
    """Return a 64-bit checksum of a tensor's name, dtype, shape and bytes.

    The bytes are read as rows of little-endian words and summed modulo 2^64 on the tensor's device,
    and the sums go through CRC-32. This detects stale, incomplete and swapped weights, but not
    deliberate tampering.
    """
    header = f"{name}|{tensor.dtype}|{tuple(tensor.shape)}".encode()
    data = bytes_of(tensor)
    num_folded = len(data) - len(data) % (8 * FOLD_WORDS)
    fold = fold_by_numpy if data.device.type == "cpu" else fold_by_torch
    folded = fold(data[:num_folded])
    content = zlib.crc32(data[num_folded:].cpu().numpy().tobytes(), zlib.crc32(folded.tobytes()))
    return zlib.crc32(header, content) << 32 | content


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor's bytes as a flat uint8 tensor, which is a view if it is contiguous."""
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def fold_by_numpy(plain: torch.Tensor) -> Int64Array:
    """Sum rows of 64-bit words with wraparound, four times faster on a CPU than torch does."""
    words = plain.numpy().view(np.int64).reshape(-1, FOLD_WORDS)
    sums: Int64Array = words.sum(0)
    return sums


def fold_by_torch(plain: torch.Tensor) -> Int64Array:
    """Compute the same sums as `fold_by_numpy` on the tensor's device."""
    if plain.storage_offset() % 8:
        plain = plain.clone()
    return plain.view(torch.int64).reshape(-1, FOLD_WORDS).sum(0).cpu().numpy()


class Checksum:
    """A running, order-independent sum of `tensor_checksum` values."""

    def __init__(self) -> None:
        self._sum = 0

    def add(self, name: str, tensor: torch.Tensor) -> None:
        self._sum = (self._sum + tensor_checksum(name, tensor)) & MASK

    def hexdigest(self) -> str:
        return f"{self._sum:016x}"


def checksum(tensors: Iterable[tuple[str, torch.Tensor]]) -> str:
    """Return the checksum of (name, tensor) pairs, regardless of their order."""
    total = Checksum()
    for name, tensor in tensors:
        total.add(name, tensor)
    return total.hexdigest()


def file_checksum(files: Iterable[str | Path]) -> str:
    """Return the checksum of all tensors in the safetensors `files`."""
    return checksum(read_tensors(files))


def read_tensors(files: Iterable[str | Path]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the name and value of every tensor in the safetensors `files`."""
    for file in files:
        with safe_open(file, framework="pt") as reader:
            for name in reader.keys():  # noqa: SIM118 - not a mapping
                yield name, reader.get_tensor(name)
