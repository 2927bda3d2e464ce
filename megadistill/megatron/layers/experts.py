"""MoE layers in plain PyTorch, and the MoE settings shared with Transformer Engine's layers.

Expert parallelism distributes whole experts over ranks. Tensor parallelism never shards an expert.

Shape legend: T tokens routed to this rank's experts, sorted by expert, D input size, F output size.
"""

from typing import Any

import torch
from megatron.core.dist_checkpointing.mapping import ShardedTensor
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer.mlp import MLPSubmodules
from megatron.core.transformer.moe.experts import TEGroupedMLP
from megatron.core.transformer.moe.moe_layer import MoELayer, MoESubmodules
from megatron.core.transformer.moe.shared_experts import SharedExpertMLP
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megadistill.config.schema import ParallelConfig
from megadistill.convert.families import ModelSpec


class GroupedLinear(torch.nn.Module):
    """One linear layer per local expert: the PyTorch twin of Transformer Engine's grouped GEMM."""

    def __init__(
        self,
        num_gemms: int,
        input_size: int,
        output_size: int,
        *,
        config: TransformerConfig,
        pg_collection: ProcessGroupCollection,
        **unused: Any,  # Megatron's options for biases and tensor parallelism.
    ) -> None:
        super().__init__()
        self.groups = pg_collection
        for expert in range(num_gemms):
            weight_FD = torch.empty(
                output_size,
                input_size,
                dtype=config.params_dtype,
                device=torch.cuda.current_device(),
            )
            self.register_parameter(f"weight{expert}", torch.nn.Parameter(weight_FD))

    def forward(self, rows_TD: Tensor, lengths: list[int]) -> tuple[Tensor, None]:
        """Apply each expert to its `lengths[i]` consecutive rows; return `[T, F]` and no bias."""
        pairs = zip(torch.split(rows_TD, lengths), self.parameters(), strict=True)
        outputs = [self._forward_impl(input=rows, weight=weight_FD) for rows, weight_FD in pairs]
        return torch.cat(outputs), None

    def _forward_impl(self, input: Tensor, weight: Tensor) -> Tensor:
        """Compute the matmul. FP8 emulation wraps this method, as in Megatron's linear layers."""
        return torch.matmul(input, weight.t())

    def sharded_state_dict(
        self,
        prefix: str = "",
        sharded_offsets: tuple[tuple[int, int, int], ...] = (),
        metadata: dict[str, Any] | None = None,
    ) -> dict[str, ShardedTensor]:
        """Describe all ranks' experts as one tensor, with its axis after `sharded_offsets`."""
        weights = dict(self.named_parameters())
        first = len(weights) * self.groups.ep.rank()
        total = len(weights) * self.groups.ep.size()
        return {
            f"{prefix}{name}": ShardedTensor.from_rank_offsets(
                f"{prefix}weight",
                weight_FD,
                *sharded_offsets,
                (len(sharded_offsets), first + expert, total),
                replica_id=(0, 0, self.groups.expt_dp.rank()),
                prepend_axis_num=len(sharded_offsets) + 1,
            )
            for expert, (name, weight_FD) in enumerate(weights.items())
        }


def torch_moe_spec() -> ModuleSpec:
    """Return the spec of an MoE block, including the shared expert if the model has one."""
    grouped = MLPSubmodules(linear_fc1=GroupedLinear, linear_fc2=GroupedLinear)
    shared = MLPSubmodules(linear_fc1=ColumnParallelLinear, linear_fc2=RowParallelLinear)
    return ModuleSpec(
        module=MoELayer,
        submodules=MoESubmodules(
            experts=ModuleSpec(module=TEGroupedMLP, submodules=grouped),
            shared_experts=ModuleSpec(module=SharedExpertMLP, submodules=shared),
        ),
    )


def mixture_settings(spec: ModelSpec, parallel: ParallelConfig, *, fused: bool) -> dict[str, Any]:
    """Return Megatron's MoE settings for the model: no token dropping and no load balancing."""
    mixture = spec.mixture
    assert mixture is not None
    return {
        "num_moe_experts": mixture.num_experts,
        "moe_ffn_hidden_size": mixture.ffn_size,
        "moe_shared_expert_intermediate_size": spec.ffn_size or None,
        "moe_shared_expert_gate": spec.ffn_size > 0,
        "moe_router_topk": mixture.top_k,
        # A softmax over only the chosen experts equals the full softmax, renormalized.
        "moe_router_pre_softmax": not mixture.renormalized,
        "moe_router_load_balancing_type": "none",
        "moe_router_dtype": "fp32",
        "moe_grouped_gemm": True,
        "moe_permute_fusion": fused,
        "expert_model_parallel_size": parallel.ep,
        "expert_tensor_parallel_size": 1,
    }


def mark_experts(model: torch.nn.Module) -> None:
    """Mark expert parameters so that Megatron reduces their gradients over the expert groups.

    Megatron does this by itself only with expert parallelism. But tensor-parallel ranks also hold
    whole experts and see different tokens, so the gradient norm must not skip theirs as duplicates.
    """
    for name, parameter in model.named_parameters():
        if ".mlp.experts." in name:
            parameter.allreduce = False  # type: ignore[attr-defined]
            parameter.tensor_model_parallel = True  # type: ignore[attr-defined]
