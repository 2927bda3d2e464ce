"""The model's weights as Hugging Face tensors, streamed to rank 0 one parameter at a time."""

from collections.abc import Iterator, Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.convert.adapters import PART, find_entry, with_adapters
from megadistill.convert.families import ModelSpec
from megadistill.convert.mixtures import renumbered
from megadistill.megatron.layers.model import own_experts, stage_layers
from megadistill.megatron.world import World

LAYERS = "decoder.layers."
EXPERTS = ".mlp.experts."


def hf_tensors(
    parameters: Mapping[str, Tensor], spec: ModelSpec, world: World
) -> Iterator[tuple[str, Tensor]]:
    """(Hugging Face name, tensor) of every weight on rank 0; nothing on the other ranks.

    `parameters` are this rank's, by their names in the model. Collective: every rank must exhaust
    the iterator. Rank 0 holds one full parameter at a time, and of experts one from each rank.
    """
    groups = world.groups
    if groups.dp_cp.rank() and groups.expt_dp.rank():
        return
    own = {_layer_name(name, spec, world): p.detach() for name, p in parameters.items()}
    for stage, names in enumerate(_names_by_stage(own, spec, world)):
        for name in names:
            is_expert = EXPERTS in name
            copies, parts = (groups.expt_dp, groups.ep) if is_expert else (groups.dp_cp, groups.tp)
            if copies.rank():
                continue
            shards = _shards(own[name], parts) if name in own else []
            if stage > 0 and parts.rank() == 0:
                shards = _to_first_stage(shards, stage, world)
            if world.rank == 0:
                yield from _hf_parts(name, shards, spec)


def merged_tensors(
    parameters: Mapping[str, Tensor], spec: ModelSpec, world: World
) -> Iterator[tuple[str, Tensor]]:
    """As `hf_tensors`, with every adapter added to its weight; rank 0 holds all adapters meanwhile."""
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
    """As `hf_tensors` the adapters alone, by the `peft` library's names."""
    return hf_tensors({n: p for n, p in parameters.items() if PART in n}, spec, world)


def global_name(name: str, spec: ModelSpec, world: World) -> str:
    """A parameter of this rank by its name in the whole model."""
    name = _layer_name(name, spec, world)
    if EXPERTS not in name:
        return name
    return renumbered(name, own_experts(spec, world)[_expert(name)])


def _layer_name(name: str, spec: ModelSpec, world: World) -> str:
    """The same with this rank's own numbers of experts, which are every rank's."""
    if not name.startswith(LAYERS):
        return name
    number, rest = name.removeprefix(LAYERS).split(".", 1)
    return f"{LAYERS}{stage_layers(spec, world)[int(number)]}.{rest}"


def _expert(name: str) -> int:
    return int(name.rsplit("weight", 1)[1])


def _hf_parts(name: str, shards: list[Tensor], spec: ModelSpec) -> Iterator[tuple[str, Tensor]]:
    """Hugging Face tensors of one parameter's shards, or of one expert from each rank."""
    wholes = {name: shards}
    if EXPERTS in name:
        assert spec.mixture is not None
        each, own = spec.mixture.num_experts // len(shards), _expert(name)
        wholes = {renumbered(name, r * each + own): [shard] for r, shard in enumerate(shards)}
    for whole, parts in wholes.items():
        entry = find_entry(spec, whole)
        full = parts[0] if len(parts) == 1 else entry.layout.unshard(parts)  # which copies
        yield from zip(entry.hf, entry.layout.split(spec, full), strict=True)


def _names_by_stage(own: dict[str, Tensor], spec: ModelSpec, world: World) -> list[list[str]]:
    """Names of each stage's parameters, without the second copy of a tied embedding."""
    names: list[list[str]] = [[]] * world.groups.pp.size()
    dist.all_gather_object(names, [*own], group=world.groups.pp)
    skipped = {"output_layer.weight"} if spec.tied_embeddings else set()
    return [[name for name in stage if name not in skipped] for stage in names]


def _shards(parameter: Tensor, group: dist.ProcessGroup) -> list[Tensor]:
    """What each rank of the group holds, in rank order, on its first rank."""
    if group.size() == 1:
        return [parameter]
    is_first = group.rank() == 0
    shards = [torch.empty_like(parameter) for _ in range(group.size())] if is_first else None
    dist.gather(parameter.contiguous(), shards, group=group, group_dst=0)
    return shards or []


def _to_first_stage(shards: list[Tensor], stage: int, world: World) -> list[Tensor]:
    """Send a later stage's shards to rank 0, which returns them."""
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
