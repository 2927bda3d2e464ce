"""Checkpoints of the student's weights, optimizer and RNG states, loadable in any layout."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing
from megatron.core.dist_checkpointing.mapping import (
    LocalNonpersistentObject,
    ShardedObject,
    ShardedStateDict,
)
from megatron.core.dist_checkpointing.strategies.fully_parallel import (
    FullyParallelSaveStrategyWrapper,
)
from megatron.core.tensor_parallel.random import get_cuda_rng_tracker

from megadistill.models.megatron.checkpoint.optimizer_state import (
    OwnedSlice,
    copy_master_weights,
    owned_shards,
    owned_state,
    settings_state,
)
from megadistill.models.megatron.checkpoint.saving import RankSavePlan
from megadistill.models.megatron.checkpoint.shards import CheckpointReader, StagingStrategy
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.layers.adapters import sharded_adapters
from megadistill.models.megatron.training import Student
from megadistill.models.megatron.world import World

Extra = Mapping[str, Any]  # JSON data that the caller gets back from `load`.


@calls_megatron
def plan(
    student: Student, directory: Path, extra: Extra, averages: Iterable[OwnedSlice]
) -> RankSavePlan:
    """Plan this rank's share of a checkpoint in an empty or new directory.

    Rank 0's `directory` and `extra` are used. All ranks must be able to reach the directory, and
    `extra` must be JSON-serializable. Most tensors in the plan are the student's own, not copies.

    Must be called on all ranks.
    """
    if student.world.rank == 0:
        directory.mkdir(parents=True, exist_ok=True)
    shared = [str(directory), json.dumps(extra)]
    dist.broadcast_object_list(shared, src=0)
    state: dict[str, Any] = {"model": model_state(student), "extra": shared[1]}
    state["random_states"] = _gather_random_states(student.world)
    strategy = StagingStrategy()
    if student.optimizer is not None:
        state["optimizer"] = settings_state(student.optimizer, _metadata(student), is_loading=False)
        strategy.stage(owned_state(student.optimizer, state["model"]))
    strategy.stage(owned_shards(averages, state["model"]))
    # Data-parallel ranks hold copies of the same weights, so each writes a share of them.
    parallel_strategy = FullyParallelSaveStrategyWrapper(strategy, student.world.groups.dp_cp)
    dist_checkpointing.save(
        state, shared[0], parallel_strategy, content_metadata=_stored_metadata()
    )
    return RankSavePlan(
        directory=Path(shared[0]),
        rank=student.world.rank,
        num_ranks=student.world.size,
        items=strategy.items,
        data=strategy.data,
    )


@calls_megatron
def load(student: Student, directory: Path, averages: Iterable[OwnedSlice]) -> dict[str, Any]:
    """Load a checkpoint into the current layout and the teachers' `averages`; return its `extra`.

    A student without an optimizer loads only the weights. RNG states are restored only if the
    number of ranks is unchanged; adapter dropout is the only part of a step that uses them.

    Must be called on all ranks.
    """
    if not (directory / "metadata.json").is_file():
        raise ValueError(
            f"{directory}: there is no metadata.json, so this is not a Megatron checkpoint."
        )
    reader = CheckpointReader(directory)
    model = model_state(student)
    reader.check(_without_extra_state(model))  # Ranks with no slice of a tensor must also fail.
    # Every replica would read the same weights, so those that are trained come from the optimizer.
    parameters = () if student.optimizer is None else student.model.parameters()
    trained = {id(parameter) for parameter in parameters if parameter.requires_grad}
    others = {name: entry for name, entry in model.items() if id(entry.data) not in trained}
    state = reader.read_state({"model": _without_extra_state(others)})
    student.model.load_state_dict(state.get("model", {}), strict=False)
    if student.optimizer is not None:
        settings_state(student.optimizer, _metadata(student), is_loading=True)
        student.optimizer.load_state_dict(state["optimizer"])
        for part in student.optimizer.chained_optimizers:
            _fill_group_defaults(part.optimizer)
        reader.fill(owned_state(student.optimizer, model))
        copy_master_weights(student.optimizer)
        student.parallel_model.start_param_sync(force_sync=True)
    reader.fill(owned_shards(averages, model))
    _restore_random_states(student.world, state["random_states"])
    extra: dict[str, Any] = json.loads(state["extra"])
    return extra


def _fill_group_defaults(optimizer: torch.optim.Optimizer | None) -> None:
    """Add the defaults that are missing from parameter groups loaded from a checkpoint.

    Transformer Engine's optimizer on GPUs and `GroupStepAdam` on CPUs have different settings.
    """
    if optimizer is not None:
        for group in optimizer.param_groups:
            group |= optimizer.defaults | group


def model_state(student: Student) -> ShardedStateDict:
    """Return the sharded weights that a checkpoint holds. With LoRA, these are the adapters."""
    adapters = sharded_adapters(student.model, student.world.groups)
    return adapters or student.model.sharded_state_dict(metadata=_metadata(student))


def _metadata(student: Student) -> dict[str, Any]:
    return {
        **_stored_metadata(),
        "dp_cp_group": student.world.groups.dp_cp,
        # Megatron-Core 0.21 warns without a version. The keys of our format do not depend on it.
        "checkpoint_version": 3.1,
    }


def _without_extra_state(model: ShardedStateDict) -> ShardedStateDict:
    """Keep each module's `_extra_state` as it is instead of reading it from the checkpoint.

    Transformer Engine gives one to more modules than the CPU layers do, so a checkpoint from CPUs
    lacks some. They only matter for delayed FP8 scaling, which we do not offer.
    """
    return {
        name: LocalNonpersistentObject(entry.data) if isinstance(entry, ShardedObject) else entry
        for name, entry in model.items()
    }


def _stored_metadata() -> dict[str, Any]:
    return {
        # This is the only format that loads at a different tensor- or pipeline-parallel size.
        "distrib_optim_sharding_type": "fully_reshardable",
        "singleton_local_shards": False,
        "chained_optim_avoid_prefix": True,
    }


def _gather_random_states(world: World) -> list[dict[str, Any]]:
    """Gather all ranks' RNG states, because every rank must save the same unsharded data."""
    local: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "tracker": dict(get_cuda_rng_tracker().get_states()),
    }
    if world.device.type == "cuda":
        local["cuda"] = torch.cuda.get_rng_state()
    states: list[dict[str, Any]] = [{}] * world.size
    dist.all_gather_object(states, local)
    return states


def _restore_random_states(world: World, states: list[dict[str, Any]]) -> None:
    if len(states) != world.size:
        return
    local = states[world.rank]
    torch.set_rng_state(local["torch"])
    on_gpu = world.device.type == "cuda"
    if on_gpu != ("cuda" in local):  # The run has moved between CPUs and GPUs.
        return
    get_cuda_rng_tracker().set_states(local["tracker"])
    if on_gpu:
        torch.cuda.set_rng_state(local["cuda"])
