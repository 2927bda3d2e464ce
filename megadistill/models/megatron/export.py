"""Gathering of sharded weights into Hugging Face tensors on rank 0, one parameter at a time."""

from collections.abc import Iterator, Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.models.architectures.mixtures import expert_number, renumbered
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.adapters import PART, find_entry, with_adapters
from megadistill.models.megatron.layers.model import own_experts, stage_layers
from megadistill.models.megatron.world import World

LAYERS = "decoder.layers."
EXPERTS = ".mlp.experts."


def hf_tensors(
    parameters: Mapping[str, Tensor], spec: ModelSpec, world: World
) -> Iterator[tuple[str, Tensor]]:
    """Yield every weight with its Hugging Face name on rank 0, and nothing on other ranks.

    `parameters` holds this rank's shards by their local names. Every rank must exhaust the
    iterator. Rank 0 holds one full parameter at a time, or one expert from each expert-parallel
    rank.
    """
    groups = world.groups
    if groups.dp_cp.rank() and groups.expt_dp.rank():
        return
    local = {_layer_name(name, spec, world): p.detach() for name, p in parameters.items()}
    for stage, names in enumerate(_names_by_stage(local, spec, world)):
        for name in names:
            is_expert = EXPERTS in name
            replica_group, shard_group = (
                (groups.expt_dp, groups.ep) if is_expert else (groups.dp_cp, groups.tp)
            )
            if replica_group.rank():
                continue
            shards = _gather_shards(local[name], shard_group) if name in local else []
            if stage > 0 and shard_group.rank() == 0:
                shards = _to_first_stage(shards, stage, world)
            if world.rank == 0:
                yield from _hf_parts(name, shards, spec)


def merged_tensors(
    parameters: Mapping[str, Tensor], spec: ModelSpec, world: World
) -> Iterator[tuple[str, Tensor]]:
    """Yield `hf_tensors` with the adapters merged in. Rank 0 holds all adapters meanwhile."""
    weights = {name: p for name, p in parameters.items() if PART not in name}
    tensors = hf_tensors(weights, spec, world)
    if spec.adapters is None:
        yield from tensors
        return
    adapters = {
        n: t.to(world.device, copy=True) for n, t in adapter_tensors(parameters, spec, world)
    }
    yield from with_adapters(tensors, adapters, spec.adapters.scale)


def adapter_tensors(
    parameters: Mapping[str, Tensor], spec: ModelSpec, world: World
) -> Iterator[tuple[str, Tensor]]:
    """Yield only the adapters like `hf_tensors`, under their `peft` names."""
    return hf_tensors({n: p for n, p in parameters.items() if PART in n}, spec, world)


def global_name(name: str, spec: ModelSpec, world: World) -> str:
    """Translate a local parameter name to its name in the unsharded model."""
    name = _layer_name(name, spec, world)
    if EXPERTS not in name:
        return name
    return renumbered(name, own_experts(spec, world)[expert_number(name)])


def _layer_name(name: str, spec: ModelSpec, world: World) -> str:
    """Replace the local layer index with the global one, but keep the local expert index."""
    if not name.startswith(LAYERS):
        return name
    number, rest = name.removeprefix(LAYERS).split(".", 1)
    return f"{LAYERS}{stage_layers(spec, world)[int(number)]}.{rest}"


def _hf_parts(name: str, shards: list[Tensor], spec: ModelSpec) -> Iterator[tuple[str, Tensor]]:
    """Convert one parameter's shards, or one expert from each rank, to Hugging Face tensors."""
    shards_by_name = {name: shards}
    if EXPERTS in name:
        assert spec.mixture is not None
        experts_per_rank = spec.mixture.num_experts // len(shards)
        local_index = expert_number(name)
        shards_by_name = {
            renumbered(name, rank * experts_per_rank + local_index): [shard]
            for rank, shard in enumerate(shards)
        }
    for full_name, parts in shards_by_name.items():
        entry = find_entry(spec, full_name)
        full = parts[0] if len(parts) == 1 else entry.layout.unshard(parts)  # Unsharding copies.
        yield from entry.split(spec, full).items()


def _names_by_stage(local: dict[str, Tensor], spec: ModelSpec, world: World) -> list[list[str]]:
    """Return each pipeline stage's parameter names, without a tied embedding's second copy."""
    names: list[list[str]] = [[]] * world.groups.pp.size()
    dist.all_gather_object(names, [*local], group=world.groups.pp)
    skipped = {"output_layer.weight"} if spec.tied_embeddings else set()
    return [[name for name in stage if name not in skipped] for stage in names]


def _gather_shards(parameter: Tensor, group: dist.ProcessGroup) -> list[Tensor]:
    """Gather the group's shards in rank order on its first rank. Other ranks get an empty list."""
    if group.size() == 1:
        return [parameter]
    is_first = group.rank() == 0
    shards = [torch.empty_like(parameter) for _ in range(group.size())] if is_first else None
    dist.gather(parameter.contiguous(), shards, group=group, group_dst=0)
    return shards or []


def _to_first_stage(shards: list[Tensor], stage: int, world: World) -> list[Tensor]:
    """Send a later pipeline stage's shards to rank 0, and return them there."""
    group = world.groups.pp
    header: list[tuple[torch.Size, torch.dtype]] = [(s.shape, s.dtype) for s in shards]
    if group.rank() == stage:
        dist.send_object_list([header], group=group, group_dst=0)
        for shard in shards:
            dist.send(shard.contiguous(), group=group, group_dst=0)
    if group.rank() != 0:
        return []
    received: list[list[tuple[torch.Size, torch.dtype]]] = [[]]
    dist.recv_object_list(received, group=group, group_src=stage)
    arrived = []
    for shape, dtype in received[0]:
        shard = torch.empty(shape, dtype=dtype, device=world.device)
        dist.recv(shard, group=group, group_src=stage)
        arrived.append(shard)
    return arrived
