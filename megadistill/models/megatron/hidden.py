"""Splits a teacher's hidden states by columns over the ranks of a replica's last pipeline stage.

Between scoring and training, each of these ranks keeps its columns in host memory. They are joined
on the device for one micro-batch at a time.

Shape legend: R scored tokens of a span, S rows of one teacher, D hidden size, C columns of a rank.
"""

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional

from megadistill.models.megatron.world import World


def num_columns(hidden_size: int, world: World) -> int:
    """Return the number of columns that each rank of the last stage keeps, including padding."""
    return -(-hidden_size // int(world.groups.tp_cp.size()))


def own_columns(hidden_RD: Tensor, world: World) -> Tensor:
    """Return this rank's columns, as a view unless they need padding."""
    width = num_columns(hidden_RD.shape[1], world) if world.is_last_stage else 0
    first = world.groups.tp_cp.rank() * width
    hidden_RC = hidden_RD[:, first : first + width]
    missing = width - hidden_RC.shape[1]
    return functional.pad(hidden_RC, (0, missing)) if missing else hidden_RC


def join_columns(hidden_SC: Tensor, hidden_size: int, world: World) -> Tensor:
    """Return all columns `[S, D]` on the device. Must be called on all ranks of the last stage."""
    group = world.groups.tp_cp
    hidden_SC = hidden_SC.to(world.device)
    if group.size() == 1:
        return hidden_SC
    parts = [torch.empty_like(hidden_SC) for _ in range(group.size())]
    dist.all_gather(parts, hidden_SC, group=group)
    return torch.cat(parts, 1)[:, :hidden_size].contiguous()
