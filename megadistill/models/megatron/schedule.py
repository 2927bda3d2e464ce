"""Forward and backward passes over micro-batches, using Megatron's pipeline schedules.

The model returns hidden states, and the caller's function applies the LM head.

Shape legend: T packed tokens of this rank, W rows, D hidden size.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import torch
from megatron.core.distributed import DistributedDataParallel
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    gather_from_sequence_parallel_region,
)
from megatron.core.utils import get_model_config
from torch import Tensor

from megadistill.models.megatron.layers.model import output_weight
from megadistill.models.megatron.layers.routing import replay_routing
from megadistill.models.megatron.layers.sequences import Sequences
from megadistill.models.megatron.world import World
from megadistill.types import MicroBatch

Metrics = Mapping[str, Tensor]
MicroBatchLoss = Callable[[Tensor, MicroBatch], tuple[Tensor, Metrics]]
"""`(hidden_WD, micro-batch) -> (sum over rows, named sums)`."""


class BatchSource(Protocol):
    """Micro-batches that may be packed only when they are reached. A pass iterates them once."""

    def __len__(self) -> int: ...

    def __iter__(self) -> Iterator[MicroBatch]: ...


@torch.no_grad()
def forward[Result](
    model: torch.nn.Module,
    batches: BatchSource,
    world: World,
    visit: Callable[[Tensor, MicroBatch], Result],
) -> list[Result]:
    """Return `visit(hidden_WD, micro_batch)` for every micro-batch, without gradients.

    Only the last pipeline stage has results. The other stages return an empty list.
    """

    def collect(batch: MicroBatch, output: Tensor, non_loss_data: bool) -> Result:
        assert non_loss_data
        return visit(rows_of(output, batch, model, world), batch)

    return _run(model, batches, world, collect, forward_only=True, collect_non_loss_data=True)


def forward_backward(
    model: DistributedDataParallel,
    batches: BatchSource,
    world: World,
    loss: MicroBatchLoss,
) -> list[tuple[Tensor, Metrics]]:
    """Accumulate the gradient of the summed losses in the gradient buffers, and reduce it.

    Returns the detached loss and metrics of each micro-batch that has rows, on the last stage only.
    """

    def backward_from(batch: MicroBatch, output: Tensor) -> tuple[Tensor, Tensor, object]:
        report = None
        if len(batch.rows_W):
            total, metrics = loss(rows_of(output, batch, model, world), batch)
            report = (total.detach(), {name: value.detach() for name, value in metrics.items()})
        else:
            # A zero loss keeps the model and the LM head in the graph. Their collectives, and the
            # reduction that waits for every weight's gradient, must run here as on other ranks.
            total = output.sum() * 0.0 + output_weight(model.module)[:1].sum() * 0.0
        return total, torch.zeros((), dtype=torch.int, device=total.device), report

    reports = _run(model, batches, world, backward_from, forward_only=False)
    return [report for report in reports if report is not None]


def rows_of(output: Tensor, batch: MicroBatch, model: torch.nn.Module, world: World) -> Tensor:
    """Select the hidden states `[W, D]` of a micro-batch's rows from the last stage's output.

    The backward pass sums the partial gradients of the tensor-parallel ranks, which the LM head
    does not do itself.
    """
    hidden: Tensor = output.squeeze(0)
    group = world.groups.tp
    if get_model_config(model).sequence_parallel:
        hidden = gather_from_sequence_parallel_region(hidden, group=group)
        return hidden.index_select(0, batch.rows_W)
    rows: Tensor = hidden.index_select(0, batch.rows_W)
    return copy_to_tensor_model_parallel_region(rows, group=group)  # type: ignore[no-any-return]


def _run(
    model: torch.nn.Module,
    batches: BatchSource,
    world: World,
    finish: Callable[..., Any],
    **options: bool,
) -> list[Any]:  # The result of `finish` for each micro-batch.
    def step(batches_left: Iterator[MicroBatch], module: torch.nn.Module) -> tuple[Tensor, Any]:
        output, device_batch = _forward_stage(module, next(batches_left), world)
        return output, partial(finish, device_batch)

    results: list[Any] = get_forward_backward_func()(
        forward_step_func=step,
        data_iterator=iter(batches),
        model=model,
        num_microbatches=len(batches),
        # Unused: lengths vary, so the stages exchange the shape of every hidden state.
        seq_length=0,
        micro_batch_size=1,
        **options,
    )
    return results


def _forward_stage(
    module: torch.nn.Module, batch: MicroBatch, world: World
) -> tuple[Tensor, MicroBatch]:
    """Run this stage's forward pass; return its output and the micro-batch on the device."""
    lengths = batch.cu_seqlens.diff().tolist()  # Read on the host to avoid a GPU sync.
    query_bounds = batch.cu_seqlens
    if batch.computed_T is not None:
        query_bounds = torch.searchsorted(batch.computed_T, query_bounds.long(), out_int32=True)
    batch = _on(world.device, batch)
    packed = _packed_params(batch, lengths, query_bounds) if world.groups.cp.size() == 1 else None
    replay_routing(module, batch.routing_TLE, world.groups.tp)
    output = module(
        batch.token_ids_T[None], batch.position_ids_T[None], None, packed_seq_params=packed
    )
    return output, batch


def _packed_params(batch: MicroBatch, lengths: Sequence[int], query_bounds: Tensor) -> Sequences:
    """Describe a micro-batch that is on the device, given its lengths and bounds on the host."""
    cu_seqlens_q = batch.cu_seqlens
    if batch.computed_T is not None:
        cu_seqlens_q = query_bounds.to(cu_seqlens_q.device, non_blocking=True)
    return Sequences(
        qkv_format="thd",
        cu_seqlens_q=cu_seqlens_q,
        cu_seqlens_kv=batch.cu_seqlens,
        max_seqlen_q=int(query_bounds.diff().max()),
        max_seqlen_kv=max(lengths),
        computed_T=batch.computed_T,
        copies_A=batch.copies_A,
        token_ids_T=batch.token_ids_T,
        position_ids_T=batch.position_ids_T,
        lengths=tuple(lengths),
    )


def _on(device: torch.device, batch: MicroBatch) -> MicroBatch:
    if device.type == "cpu":
        return batch
    tensors: dict[str, Any] = {
        name: value.to(device, non_blocking=True)
        for name in MicroBatch.__slots__
        if isinstance(value := getattr(batch, name), Tensor)
    }
    return replace(batch, **tensors)
