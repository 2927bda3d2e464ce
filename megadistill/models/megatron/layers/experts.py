"""MoE layers, and Megatron's settings for them.

Expert parallelism distributes whole experts over ranks. Tensor parallelism never shards an expert.

Shape legend: T tokens of this rank, E experts.
"""

from typing import Any

import torch
from megatron.core.transformer.mlp import MLPSubmodules
from megatron.core.transformer.moe.experts import TEGroupedMLP
from megatron.core.transformer.moe.moe_layer import MoELayer, MoESubmodules
from megatron.core.transformer.moe.shared_experts import SharedExpertMLP
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megadistill.config.schema import ParallelConfig
from megadistill.models.architectures.mixtures import MixtureSpec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.layers.linears import Modules
from megadistill.models.megatron.layers.norms import new_parameter, normalised


class ScaledMoELayer(MoELayer):  # type: ignore[misc]
    """Gemma 4's MoE block. Its router, experts and shared expert each normalize its input."""

    def __init__(self, config: TransformerConfig, *args: Any, **kwargs: Any) -> None:
        super().__init__(config, *args, **kwargs)
        self.router_scale = new_parameter(config, config.hidden_size, by_token=True)
        self.expert_scale = new_parameter(config, config.num_moe_experts, by_token=True)
        self.routed_input_norm = new_parameter(config, config.hidden_size, by_token=True)
        self.routed_output_norm = new_parameter(config, config.hidden_size, by_token=True)
        self.shared_output_norm = new_parameter(config, config.hidden_size, by_token=True)

    def route(self, hidden: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        """Return the experts' weights and the mask of the selected ones, both `[T, E]`."""
        scaled = normalised(hidden, self.router_scale, self.config) * hidden.size(-1) ** -0.5
        weights_TE, selected_TE = super().route(scaled, *args, **kwargs)
        return weights_TE * self.expert_scale, selected_TE

    def preprocess(self, hidden: Tensor, *args: Any, **kwargs: Any) -> Any:
        """Normalize the routed experts' input, and prepare it for dispatch."""
        normed = normalised(hidden, self.routed_input_norm, self.config)
        return super().preprocess(normed, *args, **kwargs)

    def postprocess(self, routed: Tensor, shared: Tensor) -> Tensor:
        """Combine the routed experts' outputs, and add the shared expert's, each normalized."""
        routed = normalised(super().postprocess(routed, None), self.routed_output_norm, self.config)
        return normalised(shared, self.shared_output_norm, self.config) + routed


def moe_spec(mixture: MixtureSpec, modules: Modules) -> ModuleSpec:
    """Return the spec of an MoE block, including the shared expert if the model has one."""
    is_scaled = mixture.router == "scaled"
    grouped = MLPSubmodules(linear_fc1=modules.grouped_column, linear_fc2=modules.grouped_row)
    shared = MLPSubmodules(
        linear_fc1=modules.normed_column if is_scaled else modules.column, linear_fc2=modules.row
    )
    return ModuleSpec(
        module=ScaledMoELayer if is_scaled else MoELayer,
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
        "moe_shared_expert_gate": spec.ffn_size > 0 and mixture.shared_gate,
        "moe_router_topk": mixture.top_k,
        # A softmax over only the chosen experts equals the full softmax, renormalized.
        "moe_router_pre_softmax": not mixture.renormalized,
        "moe_router_score_function": "sigmoid" if mixture.router == "sigmoid" else "softmax",
        "moe_router_topk_scaling_factor": None if mixture.scale == 1 else mixture.scale,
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
