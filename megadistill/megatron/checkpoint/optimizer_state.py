"""The distributed optimizer's state in checkpoint form, without gathering it on every rank.

Each data-parallel rank owns an equal slice of the flattened fp32 parameters and their two Adam
moments. Megatron's layout-independent format (`fully_reshardable`) stores them in the parameters'
shapes. To write it, Megatron copies the full state to every rank several times, and to load it,
every rank reads everything: up to 96 GB per rank for an 8B student.

Most parameters, however, belong entirely to one rank, which can write and read them on its own.
Only those that span a slice boundary are assembled for writing, and read by each of their owners.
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
    """Return the sharded state that this rank writes or reads, by parameter index and kind.

    The indices, keys and shapes match Megatron's `sharded_param_state_fully_reshardable`,
    restricted to this rank's parameters. Collective over the optimizer's data-parallel group.
    """
    rank = optimizer.data_parallel_group.rank()
    sharded, _ = extract_sharded_tensors_and_factories(model_state)
    sharded_by_parameter = {entry.data: entry for entry in nested_values(sharded)}
    state: dict[int, dict[str, Any]] = {}
    for number, (parameter, owners) in enumerate(_parameters(optimizer)):
        if rank not in owners:
            continue
        tensors = (
            _empty_state(parameter) if is_loading else _gather_state(optimizer, parameter, owners)
        )
        if not tensors:
            continue
        model_entry = sharded_by_parameter[parameter]
        # The last element of a replica ID numbers the data-parallel copies.
        replica = (*model_entry.replica_id[:-1], list(owners).index(rank))
        state[number] = {}
        for kind, flat in tensors.items():
            changes: dict[str, Any] = {
                "key": f"optimizer.state.{kind}.{model_entry.key}",
                "data": flat.view(parameter.shape),
                "replica_id": replica,
            }
            if not isinstance(model_entry, ShardedTensorFactory):
                changes["dtype"] = flat.dtype
            state[number][kind] = replace(model_entry, **changes)
    return state


def _parameters(optimizer: DistributedOptimizer) -> Iterator[tuple[Tensor, dict[int, int]]]:
    """Yield each parameter in index order, with the number of elements that each rank owns."""
    num_ranks = optimizer.data_parallel_group.size()
    for buffer in optimizer.buffers:
        for parameter, (start, end, number) in buffer.param_index_map.items():
            bucket = buffer.buckets[number]
            share = bucket.grad_data.numel() // num_ranks
            first, last = ((position - bucket.offset) // share for position in (start, end - 1))
            owned = {}
            for rank in range(first, last + 1):
                low = bucket.offset + rank * share
                owned[rank] = min(end, low + share) - max(start, low)
            yield parameter, owned


def _empty_state(parameter: Tensor) -> dict[str, Tensor]:
    """Allocate host tensors into which one parameter's state is loaded."""
    return {kind: torch.empty(parameter.numel(), dtype=torch.float32) for kind in KINDS}


def _gather_state(
    optimizer: DistributedOptimizer, parameter: Tensor, owned: dict[int, int]
) -> dict[str, Tensor]:
    """Gather one parameter's flat state on its first owner. The other owners get an empty dict."""
    group = optimizer.data_parallel_group
    states = optimizer._get_main_param_and_optimizer_states(parameter)
    parts = {kind: states[kind].detach() for kind in KINDS}
    first, *others = owned
    if not others:
        return parts
    gathered = {}
    for kind, part in parts.items():
        if group.rank() != first:
            dist.send(part, group=group, group_dst=first)
            continue
        pieces = [part.cpu()]  # A GPU has no room for another copy of most of the model.
        for other in others:
            piece = part.new_empty(owned[other])
            dist.recv(piece, group=group, group_src=other)
            pieces.append(piece.cpu())
        gathered[kind] = torch.cat(pieces)
    return gathered
