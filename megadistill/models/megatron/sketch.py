"""CountSketch of the gradient: a short vector that approximately preserves norms and dot products.

Each entry is added to one of M buckets with a random sign. The bucket and the sign depend only on
the parameter's name and the entry's index in the unsharded parameter, so the sketches of shards add
up to the same result in every layout.

Shape legend: M buckets, E entries of the full gradient, P entries of a piece, R rows and C columns
of a rank's shard.
"""

import hashlib
import itertools
import math
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.adapters import find_entry
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.layouts import Replicated
from megadistill.models.megatron.export import global_name
from megadistill.models.megatron.training import Student
from megadistill.models.megatron.world import World
from megadistill.types import FloatArray

NUM_BUCKETS = 2**16
"""With this many buckets, norms and dot products have a relative error of about 0.5%."""

BLOCK = {"cpu": 1 << 15, "cuda": 1 << 22}
"""Entries hashed at once. On a CPU, a block that fits in the cache is eight times faster."""


def gradient_sketch(student: Student, spec: ModelSpec, *, exact: bool = False) -> FloatArray:
    """Sketch the reduced gradient in the student's buffers, as fp32 `[M]`.

    The result is equal on every rank. If `exact`, each entry gets its own bucket and the result is
    `[E]`. An entry is counted only by the rank that owns its reduced value. Raises
    `FloatingPointError` if an entry is not finite.

    Must be called on all ranks.
    """
    world = student.world
    offsets = _parameter_offsets(student, spec) if exact else {}
    size = offsets.pop("", NUM_BUCKETS)
    total_M = torch.zeros(size, dtype=torch.float64, device=world.device)
    for name, entry, start, values_P in _unique_pieces(student, spec):
        rows_R, columns_C = _shard_indices(entry, entry.shape(spec), world)
        width = entry.shape(spec)[1:] or (1,)
        block = BLOCK[world.device.type]
        for first, block_P in enumerate(torch.split(values_P, block)):
            row, column = divmod(start + first * block, len(columns_C))
            last = row + (column + len(block_P) - 1) // len(columns_C)
            index_RC = rows_R[row : last + 1, None] * width[0] + columns_C
            index_P = index_RC.flatten()[column : column + len(block_P)]
            if exact:
                total_M.index_add_(0, offsets[name] + index_P, block_P.double())
            else:
                add(total_M, name, index_P, block_P)
    dist.all_reduce(total_M)
    if not total_M.isfinite().all():
        raise FloatingPointError("Cannot sketch the gradient: one of its entries is not finite.")
    return total_M.float().cpu().numpy()


def _parameter_offsets(student: Student, spec: ModelSpec) -> dict[str, int]:
    """Return each parameter's offset in the flat gradient, and the total size under the key ""."""
    local_sizes = {
        name: math.prod(entry.shape(spec)) for name, entry, _, _ in _unique_pieces(student, spec)
    }
    gathered: list[dict[str, int]] = [{}] * student.world.size
    dist.all_gather_object(gathered, local_sizes)
    sizes = dict(sorted((name, size) for part in gathered for name, size in part.items()))
    ends = itertools.accumulate(sizes.values(), initial=0)
    return dict(zip([*sizes, ""], ends, strict=True))


def _unique_pieces(student: Student, spec: ModelSpec) -> Iterator[tuple[str, Entry, int, Tensor]]:
    """Yield (name, mapping entry, offset, gradients) of the pieces that this rank must count."""
    world = student.world
    names = {parameter: name for name, parameter in student.model.named_parameters()}
    for parameter, start, values_P in _owned_pieces(student):
        name = global_name(names[parameter], spec, world)
        if name == "output_layer.weight" and spec.tied_embeddings:
            continue  # The first stage's embedding holds the same sum.
        entry = find_entry(spec, name)
        # `isinstance` would be wrong here, because the sharded layouts subclass `Replicated`.
        is_copy = entry.expert is None and type(entry.layout) is Replicated
        if is_copy and world.groups.tp.rank():
            continue
        yield name, entry, start, values_P


def add(total_M: Tensor, name: str, index_P: Tensor, values_P: Tensor) -> None:
    """Add entries to their buckets. `index_P` holds their indices in the unsharded parameter."""
    seed = int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big", signed=True)
    hash_P = splitmix(index_P, seed)
    signs_P = 1.0 - 2.0 * (hash_P >> 16 & 1).double()
    total_M.index_add_(0, hash_P & NUM_BUCKETS - 1, signs_P * values_P.double())


def _owned_pieces(student: Student) -> Iterator[tuple[Any, int, Tensor]]:
    """Yield (parameter, offset, gradients) for this rank's piece of each gradient bucket.

    After the reduce-scatter, only that piece holds the sum over the data-parallel ranks.
    """
    for buffer in student.buffers:
        group = buffer.data_parallel_group
        for bucket in buffer.buckets:
            size = bucket.grad_data.numel() // group.size()
            piece = bucket.offset + group.rank() * size
            for parameter in bucket.params_list:
                start, end, _ = buffer.param_index_map[parameter]
                low, high = max(start, piece), min(end, piece + size)
                if low < high:
                    grads = bucket.grad_data[low - bucket.offset : high - bucket.offset]
                    yield parameter, low - start, grads


def _shard_indices(entry: Entry, shape: tuple[int, ...], world: World) -> tuple[Tensor, Tensor]:
    """Return the indices of this shard's rows and columns in the unsharded parameter.

    Rows that pad the vocabulary get index 0, which is harmless because their gradient is zero.
    """
    layout = entry.layout
    device = world.device
    tp, rank = (world.groups.tp.size(), world.groups.tp.rank()) if entry.expert is None else (1, 0)
    num_columns = shape[1] if len(shape) > 1 else 1
    # Give the other dimension the smallest size that every layout can shard.
    rows = torch.arange(shape[0], device=device)[:, None].expand(-1, tp)
    columns = torch.arange(num_columns, device=device).expand(2 * tp, -1)
    return layout.shard(rows, tp, rank)[:, 0], layout.shard(columns, tp, rank)[0]


def splitmix(index_P: Tensor, seed: int) -> Tensor:
    """Return element `index_P` of a SplitMix64 stream (Steele, Lea and Flood, 2014) as int64."""
    hash_P = seed + (index_P + 1) * _signed(0x9E3779B97F4A7C15)
    hash_P = (hash_P ^ _shifted(hash_P, 30)) * _signed(0xBF58476D1CE4E5B9)
    hash_P = (hash_P ^ _shifted(hash_P, 27)) * _signed(0x94D049BB133111EB)
    return hash_P ^ _shifted(hash_P, 31)


def _shifted(hash_P: Tensor, bits: int) -> Tensor:
    return hash_P >> bits & (1 << 64 - bits) - 1  # A logical shift: torch's extends the sign.


def _signed(number: int) -> int:
    return number - (1 << 64)
