"""The distributed optimizer's state in checkpoint form, without gathering it.

Each data-parallel rank owns an equal slice of every bucket of the flattened fp32 parameters and
their two Adam moments. GPUs use many buckets, so most large matrices have several owners.

Megatron's layout-independent format (`fully_reshardable`) stores this state in the parameters'
shapes. To write it, Megatron copies the full state to every rank, and to load it, every rank reads
everything: up to 96 GB per rank for an 8B student. We keep the format, but divide a rank's slice of
a parameter into rectangular chunks, which that rank alone writes and reads in place.
"""

import math
import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import (
    ShardedStateDict,
    ShardedTensor,
    ShardedTensorFactory,
)
from megatron.core.optimizer import MegatronOptimizer
from torch import Tensor

KINDS = ("param", "exp_avg", "exp_avg_sq")

Box = tuple[tuple[int, ...], tuple[int, ...]]
"""The offsets and the shape of a rectangular part of a tensor."""
OwnedSlice = tuple[Tensor, slice, Mapping[str, Tensor]]
"""A parameter, the slice of its flat elements that this rank owns, and their state by kind."""


def owned_state(
    optimizer: MegatronOptimizer, model_state: ShardedStateDict
) -> Iterator[ShardedTensor]:
    """Yield views of this rank's optimizer state, under the keys that Megatron gives them."""
    return owned_shards(owned_slices(optimizer), model_state)


def owned_shards(
    slices: Iterable[OwnedSlice], model_state: ShardedStateDict
) -> Iterator[ShardedTensor]:
    """Yield views of the slices' state, as chunks of tensors in the parameters' shapes."""
    entries = {id(entry.data): entry for entry in model_state.values()}
    for parameter, owned, state in slices:
        for shard, (offsets, shape), elements in _chunks(entries[id(parameter)], owned):
            offsets_in_shard = (0,) * shard.prepend_axis_num + offsets
            for kind in state:
                yield replace(
                    shard,
                    key=state_key(kind, shard.key),
                    data=state[kind].detach()[elements].view(shape),
                    dtype=state[kind].dtype,
                    local_shape=shape,
                    global_offset=tuple(
                        map(operator.add, shard.global_offset, offsets_in_shard, strict=True)
                    ),
                    axis_fragmentations=None,
                    # The last element numbers the data-parallel copies, and this chunk has none.
                    replica_id=(*shard.replica_id[:-1], 0),
                )


def state_key(kind: str, weight_key: str) -> str:
    """Return the checkpoint's key for one kind of a weight's state."""
    return f"optimizer.state.{kind}.{weight_key}"


def boxes(shape: Sequence[int], start: int, end: int) -> Iterator[Box]:
    """Yield the boxes that make up elements `start:end` of a row-major tensor, in order.

    For a matrix, these are at most the end of a row, some whole rows, and the start of a row.
    """
    strides = [math.prod(shape[axis + 1 :]) for axis in range(len(shape))]
    while start < end:
        offsets = tuple(start // stride % size for stride, size in zip(strides, shape, strict=True))
        axis = next(
            axis
            for axis, stride in enumerate(strides)
            if start % stride == 0 and start + stride <= end
        )
        length = min((end - start) // strides[axis], shape[axis] - offsets[axis])
        yield offsets, (*[1] * axis, length, *shape[axis + 1 :])
        start += length * strides[axis]


def settings_state(
    optimizer: MegatronOptimizer, metadata: dict[str, Any], *, is_loading: bool
) -> ShardedStateDict:
    """Return Megatron's state dict without the tensors: the parameter groups and the step count.

    Afterward, the optimizer's `load_state_dict` also leaves its tensors as they are.
    """
    for part in optimizer.chained_optimizers:
        part.sharded_param_state_fully_reshardable = lambda *_: {}
        part.load_parameter_state_from_fully_reshardable = lambda _: None
        if (adam := part.optimizer) is not None:
            # Transformer Engine's method allocates all moments again before it frees the old ones.
            adam.load_state_dict = partial(torch.optim.Optimizer.load_state_dict, adam)
    return optimizer.sharded_state_dict({}, is_loading=is_loading, metadata=metadata)


def copy_master_weights(optimizer: MegatronOptimizer) -> None:
    """Round this rank's master weights into its slices of the model, as every step does."""
    for parameter, owned, state in owned_slices(optimizer):
        parameter.data.view(-1)[owned].copy_(state["param"].detach())


def owned_slices(optimizer: MegatronOptimizer) -> Iterator[OwnedSlice]:
    """Yield this rank's slices of the parameters, with the `KINDS` of their optimizer state."""
    for part in optimizer.chained_optimizers:
        for parameter in part.model_param_group_index_map if part.optimizer is not None else ():
            owned = part._get_model_param_range_map(parameter)["param"]
            state = part._get_main_param_and_optimizer_states(parameter)
            yield parameter, slice(owned.start, owned.end), {kind: state[kind] for kind in KINDS}


def _chunks(
    entry: ShardedTensor | ShardedTensorFactory, owned: slice
) -> Iterator[tuple[ShardedTensor, Box, slice]]:
    """Yield the boxes of a parameter's slice, each with its shard and its place in the slice."""
    # A factory stores the gate and up projections of a fused matrix as two shards.
    shards = nested_values(entry.build()) if isinstance(entry, ShardedTensorFactory) else [entry]
    shard_start = 0
    position = 0
    for shard in shards:
        assert shard.data.is_contiguous()
        assert shard.data.storage_offset() == entry.data.storage_offset() + shard_start
        start = max(owned.start - shard_start, 0)
        end = min(owned.stop - shard_start, shard.data.numel())
        for offsets, shape in boxes(shard.local_shape, start, end):
            yield shard, (offsets, shape), slice(position, position + math.prod(shape))
            position += math.prod(shape)
        shard_start += shard.data.numel()
