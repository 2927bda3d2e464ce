"""A replica's micro-batches, which are packed one at a time as the schedule asks for them."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.data.batching.packing import (
    PackingRules,
    empty_micro_batch,
    micro_batch,
    plan_micro_batches,
)
from megadistill.models.megatron.hidden import join_columns
from megadistill.models.megatron.world import World
from megadistill.types import MicroBatch, Sample


@dataclass(frozen=True, slots=True, kw_only=True)
class MicroBatches:
    """The micro-batches of one pass over `samples`.

    Iterating joins the teachers' hidden states, so all ranks of the replica must do it together.
    """

    samples: Sequence[Sample] | Mapping[int, Sample]
    plan: Sequence[Sequence[int]]
    """The indices of each micro-batch's samples. An empty list stands for padding only."""
    rules: PackingRules
    world: World
    hidden_sizes: Mapping[str, int] = field(default_factory=dict)
    """The hidden size of each teacher of which the samples hold only this rank's columns."""
    replays_routing: bool = True

    def __len__(self) -> int:
        return len(self.plan)

    def __iter__(self) -> Iterator[MicroBatch]:
        return map(self._pack, self.plan)

    def _pack(self, ids: Sequence[int]) -> MicroBatch:
        if not ids:
            return empty_micro_batch(self.rules)
        batch = micro_batch(self.samples, ids, self.rules, self._join)
        return batch if self.replays_routing else replace(batch, routing_TLE=None)

    def _join(self, teacher: str, hidden_SC: Tensor) -> Tensor:
        if teacher not in self.hidden_sizes or not self.world.is_last_stage:
            return hidden_SC
        return join_columns(hidden_SC, self.hidden_sizes[teacher], self.world)


def replica_batches(samples: Sequence[Sample], rules: PackingRules, world: World) -> MicroBatches:
    """Plan at least one micro-batch for the replica's samples. Must be called on all ranks."""
    plan = plan_micro_batches([sample.span for sample in samples], range(len(samples)), rules)
    return MicroBatches(samples=samples, plan=padded(plan, world), rules=rules, world=world)


def padded[Value](work: list[list[Value]], world: World) -> list[list[Value]]:
    """Append empty lists, so that there is at least one and expert-parallel ranks have as many.

    Those ranks run their forward passes together. Must be called on all ranks.
    """
    count = max(1, len(work))
    if world.groups.ep.size() > 1:
        max_count = torch.tensor(count, device=world.device)
        dist.all_reduce(max_count, dist.ReduceOp.MAX, group=world.groups.ep)
        count = int(max_count)
    return work + [[] for _ in range(count - len(work))]
