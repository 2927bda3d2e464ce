"""One number for a set of named tensors, computed alike by the trainer and by every engine."""

import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import torch
from safetensors import safe_open

from megadistill.types import Int64Array

FOLD_WORDS = 1021
"""64-bit words in a row. Rows are summed before the CRC, which alone is six times slower; a prime,
so that exchanged rows of a weight matrix do not add up to the same sum."""

MASK = (1 << 64) - 1


def tensor_checksum(name: str, tensor: torch.Tensor) -> int:
    """64 bits of a tensor's name, dtype, shape and bytes.

    The bytes are read as rows of little-endian words, summed modulo 2^64 on the tensor's device,
    and the sum goes through CRC-32. It tells stale, torn and mixed-up weights apart; it is no defence against
    somebody who forges them.
    """
    header = f"{name}|{tensor.dtype}|{tuple(tensor.shape)}".encode()
    plain = bytes_of(tensor)
    whole = len(plain) - len(plain) % (8 * FOLD_WORDS)
    fold = fold_by_numpy if plain.device.type == "cpu" else fold_by_torch
    folded = fold(plain[:whole])
    content = zlib.crc32(plain[whole:].cpu().numpy().tobytes(), zlib.crc32(folded.tobytes()))
    return zlib.crc32(header, content) << 32 | content


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor's content as uint8 [bytes]; a view where it lies in one piece."""
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def fold_by_numpy(plain: torch.Tensor) -> Int64Array:
    """Sums of 64-bit words over rows, which wrap around; four times as fast on a CPU as torch."""
    words = plain.numpy().view(np.int64).reshape(-1, FOLD_WORDS)
    sums: Int64Array = words.sum(0)
    return sums


def fold_by_torch(plain: torch.Tensor) -> Int64Array:
    """The same, on the tensor's device."""
    if plain.storage_offset() % 8:
        plain = plain.clone()
    return plain.view(torch.int64).reshape(-1, FOLD_WORDS).sum(0).cpu().numpy()


class Checksum:
    """The order-independent sum of `tensor_checksum` over everything added."""

    def __init__(self) -> None:
        self._sum = 0

    def add(self, name: str, tensor: torch.Tensor) -> None:
        self._sum = (self._sum + tensor_checksum(name, tensor)) & MASK

    def hexdigest(self) -> str:
        return f"{self._sum:016x}"


def checksum(tensors: Iterable[tuple[str, torch.Tensor]]) -> str:
    """Checksum of all (name, tensor) pairs, in any order."""
    total = Checksum()
    for name, tensor in tensors:
        total.add(name, tensor)
    return total.hexdigest()


def file_checksum(files: Iterable[str | Path]) -> str:
    """Checksum of all tensors of some safetensors files."""
    return checksum(read_tensors(files))


def read_tensors(files: Iterable[str | Path]) -> Iterator[tuple[str, torch.Tensor]]:
    """Every tensor of some safetensors files, with its name."""
    for file in files:
        with safe_open(file, framework="pt") as reader:
            for name in reader.keys():  # noqa: SIM118 - not a mapping
                yield name, reader.get_tensor(name)
