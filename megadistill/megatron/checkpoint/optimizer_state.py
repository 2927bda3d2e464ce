"""The distributed optimizer's state in a checkpoint's form, without gathering it.

Every data-parallel rank owns an equal part of the joined parameters: their fp32 values and two moments.
Megatron's format that any layout reads (`fully_reshardable`) has them in the parameters' shapes; to write
it Megatron copies the state of all to every rank, several times over, and to read it every rank reads all:
up to 96 GB a rank for an 8B student. But most parameters lie wholly on one rank, which can write them as they lie
and needs no others. Only those that cross a border are put together, and read by each of their owners.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedStateDict, ShardedTensorFactory
from megatron.core.dist_checkpointing.utils import extract_sharded_tensors_and_factories
from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer
from torch import Tensor

KINDS = ("param", "exp_avg", "exp_avg_sq")


def owned_state(
    optimizer: DistributedOptimizer, model_state: ShardedStateDict, is_loading: bool, *_: Any
) -> dict[int, dict[str, Any]]:
    """Number of a parameter -> kind -> sharded tensor, of the parameters that this rank writes or reads.

    What Megatron's `sharded_param_state_fully_reshardable` returns, whose numbers, keys and shapes it
    has, but of its own parameters alone. Collective over the optimizer's data-parallel group.
    """
    rank = optimizer.data_parallel_group.rank()
    sharded, _ = extract_sharded_tensors_and_factories(model_state)
    known = {one.data: one for one in nested_values(sharded)}
    state: dict[int, dict[str, Any]] = {}
    for number, (parameter, owners) in enumerate(_parameters(optimizer)):
        if rank not in owners:
            continue
        tensors = _room(parameter) if is_loading else _whole(optimizer, parameter, owners)
        if not tensors:
            continue
        model_one = known[parameter]
        # The last counts data-parallel copies.
        replica = (*model_one.replica_id[:-1], list(owners).index(rank))
        state[number] = {}
        for kind, flat in tensors.items():
            changes: dict[str, Any] = {
                "key": f"optimizer.state.{kind}.{model_one.key}",
                "data": flat.view(parameter.shape),
                "replica_id": replica,
            }
            if not isinstance(model_one, ShardedTensorFactory):
                changes["dtype"] = flat.dtype
            state[number][kind] = replace(model_one, **changes)
    return state


def _parameters(optimizer: DistributedOptimizer) -> Iterator[tuple[Tensor, dict[int, int]]]:
    """Every parameter in the order of its number, and data-parallel rank -> elements that it owns."""
    num_ranks = optimizer.data_parallel_group.size()
    for buffer in optimizer.buffers:
        for parameter, (start, end, number) in buffer.param_index_map.items():
            bucket = buffer.buckets[number]
            share = bucket.grad_data.numel() // num_ranks
            first, last = ((place - bucket.offset) // share for place in (start, end - 1))
            owned = {}
            for rank in range(first, last + 1):
                low = bucket.offset + rank * share
                owned[rank] = min(end, low + share) - max(start, low)
            yield parameter, owned


def _room(parameter: Tensor) -> dict[str, Tensor]:
    """Where the state of one parameter is read to, on the host."""
    return {kind: torch.empty(parameter.numel(), dtype=torch.float32) for kind in KINDS}


def _whole(
    optimizer: DistributedOptimizer, parameter: Tensor, owned: dict[int, int]
) -> dict[str, Tensor]:
    """The flat state of one parameter on the first rank that owns of it; nothing on its other owners."""
    group = optimizer.data_parallel_group
    found = optimizer._get_main_param_and_optimizer_states(parameter)
    parts = {kind: found[kind].detach() for kind in KINDS}
    first, *others = owned
    if not others:
        return parts
    whole = {}
    for kind, part in parts.items():
        if group.rank() != first:
            dist.send(part, group=group, group_dst=first)
            continue
        pieces = [part.cpu()]  # on a GPU there is no room for most of the model once more
        for other in others:
            piece = part.new_empty(owned[other])
            dist.recv(piece, group=group, group_src=other)
            pieces.append(piece.cpu())
        whole[kind] = torch.cat(pieces)
    return whole
