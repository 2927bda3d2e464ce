"""Decides whether two models have the same weights, however they are stored. It needs no torch.

Shape legend: N consecutive entries of a tensor.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from megadistill.common.utils.hashing import hash_of
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.models.architectures.shapes import EMBEDDING, HEAD, PER_TOKEN, is_buffer
from megadistill.models.weights.tensor_names import read_naming, text_tensors
from megadistill.models.weights.weight_files import NUMPY_DTYPES, StoredTensor, stored_tensors

SAMPLE_ENTRIES = 1 << 12
HASHED_SAMPLES = 4
HASHED_TENSORS = 1024
"""The limit on the tensors that `values_hash` reads, of which a model with experts has far more."""
BLOCK_ENTRIES = 1 << 22

Floats = npt.NDArray[Any]


def have_same_weights(first: Path, second: Path, *, sampled: bool = False) -> bool:
    """Return whether two text models are equal, apart from dtype, sharding, tying and padding.

    The start of each tensor is compared first, so a real fine-tune costs a few small reads. With
    `sampled`, nothing else is read. A model without readable weights equals no other.
    """
    try:
        pairs = _tensor_pairs(first, second)
    except ValueError:  # `weight_checks` reports it.
        return False
    if not pairs or not all(_same_block(a, b, 0, SAMPLE_ENTRIES) for a, b in pairs):
        return False
    return sampled or all(
        _same_block(a, b, start, BLOCK_ENTRIES)
        for a, b in pairs
        if (a.file.resolve(), a.start) != (b.file.resolve(), b.start)
        for start in range(0, math.prod(a.shape), BLOCK_ENTRIES)
    )


def values_hash(model: Path) -> str:
    """Hash samples of a text model's tensors, whatever their dtype, sharding or tying."""

    def samples() -> Iterator[bytes]:
        tensors = sorted(_tensors(model).items())
        for name, tensor in tensors[:: 1 + len(tensors) // HASHED_TENSORS]:
            size = math.prod(tensor.shape) if tensor.dtype in NUMPY_DTYPES else 0
            # Only the first rows of an embedding are sure to be no padding.
            step = size if name in PER_TOKEN else size // HASHED_SAMPLES
            for start in range(0, size, max(step, SAMPLE_ENTRIES)):
                values_N = _block(tensor, start, SAMPLE_ENTRIES).first_values(SAMPLE_ENTRIES)
                _, brain_N, _ = _roundings(values_N)
                *_, half_N = _roundings(brain_N)  # A copy in fp16 has lost the smallest values.
                yield half_N.tobytes()

    return hash_of(samples())


def is_unchanged(specialist: Path, base: Path, *, sampled: bool = False) -> bool:
    """Return whether a specialist has the same weights as its base model.

    All-zero models are exempt, because they are placeholders for testing a config.
    """
    return have_same_weights(specialist, base, sampled=sampled) and any(
        tensor.dtype not in NUMPY_DTYPES or tensor.first_values(SAMPLE_ENTRIES).any()
        for tensor in _tensors(base).values()
    )


def check_changed(specialists: Mapping[str, Path], base: Path) -> None:
    """Raise `ValueError` if one of the specialists, given by name, has its base model's weights."""
    for name, directory in specialists.items():
        if is_unchanged(directory, base):
            raise ValueError(unchanged_problem(name, "the base model"))


def unchanged_problem(specialist: str, base: str) -> str:
    """Say that two models, each named as in a sentence, have the same weights."""
    return (
        f"{specialist} has the same weights as {base}, so it holds no fine-tuning. Check both "
        "paths. If it was trained with LoRA, pass the adapter's directory instead."
    )


def same_values(first_N: Floats, second_N: Floats) -> bool:
    """Return whether two arrays are equal, apart from entries that one of them has rounded.

    There is no tolerance, because reinforcement learning may move only a few weights, each by the
    smallest step of its dtype.
    """
    is_same_N = first_N == second_N
    if not is_same_N.all():
        for wide_N, other_N in ((first_N, second_N), (second_N, first_N)):
            for rounded_N in _roundings(wide_N):
                is_same_N |= rounded_N == other_N
    return bool(is_same_N.all())


def _roundings(values_N: Floats) -> Iterator[Floats]:
    """Yield the values rounded to fp32, bf16 and fp16, with ties to even as in torch."""
    single_N = values_N.astype(np.float32)
    yield single_N
    bits_N = single_N.view(np.uint32)
    yield ((bits_N + 0x7FFF + ((bits_N >> 16) & 1)) & 0xFFFF0000).view(np.float32)
    with np.errstate(over="ignore"):
        half_N = single_N.astype(np.float16)
    yield half_N


def _same_block(first: StoredTensor, second: StoredTensor, start: int, count: int) -> bool:
    ours, theirs = (_block(tensor, start, count) for tensor in (first, second))
    if ours.dtype in NUMPY_DTYPES and theirs.dtype in NUMPY_DTYPES:
        return same_values(ours.first_values(count), theirs.first_values(count))
    return ours.equals(theirs)


def _block(tensor: StoredTensor, start: int, count: int) -> StoredTensor:
    """Return at most `count` consecutive entries of a tensor, as a vector."""
    size = math.prod(tensor.shape)
    count = min(count, size - start)
    offset, num_bytes = (tensor.num_bytes * n // max(size, 1) for n in (start, count))
    return replace(tensor, shape=(count,), start=tensor.start + offset, num_bytes=num_bytes)


def _tensor_pairs(first: Path, second: Path) -> list[tuple[StoredTensor, StoredTensor]]:
    """Pair the tensors of two models. The list is empty if their names or shapes differ."""
    ours = _tensors(first)
    theirs = _tensors(second)
    if ours.keys() != theirs.keys():
        return []
    pairs = []
    for name, a in ours.items():
        b = theirs[name]
        if name in PER_TOKEN and a.shape != b.shape and a.shape[1:] == b.shape[1:]:
            rows = min(a.shape[0], b.shape[0])
            if Vocabulary.read(first if a.shape[0] > rows else second).used_rows > rows:
                return []  # The rows of the added tokens may be all that was trained.
            pairs.append((_first_rows(a, rows), _first_rows(b, rows)))
        elif a.shape == b.shape:
            pairs.append((a, b))
        else:
            return []
    return pairs


def _first_rows(tensor: StoredTensor, rows: int) -> StoredTensor:
    return _block(tensor, 0, rows * math.prod(tensor.shape[1:]))


def _tensors(directory: Path) -> dict[str, StoredTensor]:
    """List the text model's parameters by plain name. A tied LM head repeats the embedding."""
    stored = {name: copies[0] for name, copies in stored_tensors(directory).items()}
    tensors = text_tensors(stored, read_naming(directory, stored))
    if EMBEDDING in tensors:
        tensors.setdefault(HEAD, tensors[EMBEDDING])
    return {name: tensor for name, tensor in tensors.items() if not is_buffer(name)}
