"""The Megatron layer spec, with plain PyTorch modules or, on GPUs, Transformer Engine's.

Both use Transformer Engine's parameter names, in which a linear layer owns the norm before it. One
conversion table and one set of checkpoint keys therefore serve both.
"""

from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any

import torch
from megatron.core.extensions.transformer_engine import (
    TEColumnParallelLinear,
    TENorm,
    TERowParallelLinear,
)
from megatron.core.fusions.fused_bias_dropout import get_bias_dropout_add
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_with_transformer_engine_spec
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer.attention import SelfAttentionSubmodules
from megatron.core.transformer.enums import AttnMaskType
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.mlp import MLP, MLPSubmodules
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import (
    TransformerLayer,
    TransformerLayerSubmodules,
    get_transformer_layer_offset,
)
from torch import Tensor

from megadistill.convert.families import ModelSpec
from megadistill.megatron.layers.attention import CoreAttention
from megadistill.megatron.layers.delta_net import DeltaNetLinears, GatedDeltaNet
from megadistill.megatron.layers.experts import torch_moe_spec
from megadistill.megatron.layers.layer import Layer, layer_config
from megadistill.megatron.layers.norms import ShardedParameters, normalised
from megadistill.megatron.layers.self_attention import SelfAttention

HOPPER = (9, 0)
"""The lowest compute capability on which cuDNN attention supports packed sequences."""
MAX_FUSED_HEAD_DIM = 256
WIDE_FLASH_ATTENTION = ((8, 0), (9, 0), (10, 0), (12, 0))
"""The compute capabilities on which Transformer Engine gives flash-attn heads of 256 channels."""


class RMSNorm(torch.nn.RMSNorm):
    """An RMSNorm that supports sequence parallelism.

    Megatron's PyTorch norm rejects sequence parallelism, although all it needs is the attribute
    that makes Megatron sum the weight's gradient over the tensor-parallel group.
    """

    def __init__(
        self, config: TransformerConfig, hidden_size: int, eps: float = 1e-5, **unused: Any
    ) -> None:
        device = torch.cuda.current_device()
        super().__init__(hidden_size, eps=eps, dtype=config.params_dtype, device=device)
        self.config = config
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(self, x: Tensor) -> Tensor:
        """Normalize `x` along its last dimension."""
        return normalised(x, self.weight, self.config)


class RMSNormColumnParallelLinear(ShardedParameters, ColumnParallelLinear):  # type: ignore[misc]
    """A norm and a linear layer: the PyTorch twin of `TELayerNormColumnParallelLinear`."""

    axes: Mapping[str, int] = {"weight": 0, "bias": 0}  # The norm's weight is replicated.

    def __init__(
        self, input_size: int, output_size: int, *, config: TransformerConfig, **linear: Any
    ) -> None:
        super().__init__(input_size, output_size, config=config, **linear)
        weight = torch.ones(
            input_size, dtype=config.params_dtype, device=torch.cuda.current_device()
        )
        self.layer_norm_weight = torch.nn.Parameter(weight)
        self.layer_norm_weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor | None]:
        """Normalize `x` and apply the linear layer; return the output and any deferred bias.

        The input is flattened to 2D first, because a batch dimension of size one can have any
        stride. With an unusual stride and a frozen weight, PyTorch multiplies token by token, which
        is slower and rounds differently.
        """
        rows = x.reshape(-1, x.size(-1))
        normed = normalised(rows, self.layer_norm_weight, self.config)
        result: tuple[Tensor, Tensor | None] = super().forward(
            normed.view(x.shape), *args, **kwargs
        )
        return result


def block_spec(
    spec: ModelSpec,
    config: TransformerConfig,
    *,
    transformer_engine: bool,
) -> TransformerBlockSubmodules:
    """Return the spec of a stage's decoder: its layers and the final norm."""
    first = get_transformer_layer_offset(config)
    layers = range(first, first + spec.num_layers // config.pipeline_model_parallel_size)
    return TransformerBlockSubmodules(
        layer_specs=[_layer_spec(spec, layer, config, transformer_engine) for layer in layers],
        layer_norm=TENorm if transformer_engine else RMSNorm,
    )


def _layer_spec(
    spec: ModelSpec, number: int, config: TransformerConfig, transformer_engine: bool
) -> ModuleSpec:
    own = spec.of_layer(number)
    if transformer_engine:
        layer = get_gpt_layer_with_transformer_engine_spec(
            num_experts=config.num_moe_experts,
            moe_grouped_gemm=True,
            qk_layernorm=config.qk_layernorm,
        )
    else:
        layer = _torch_layer(config)
    attention = layer.submodules.self_attention
    attention.module = SelfAttention
    attention.params = {**attention.params, "model": spec}
    if transformer_engine and not has_fused_attention(layer_config(config, own)):
        attention.submodules.core_attention = CoreAttention
    if spec.norms == "after":
        column, row = ColumnParallelLinear, RowParallelLinear
        if transformer_engine:
            column, row = TEColumnParallelLinear, TERowParallelLinear
        attention.submodules.linear_qkv = column
        mlp = MLPSubmodules(linear_fc1=column, linear_fc2=row)
        layer.submodules.mlp = ModuleSpec(module=MLP, submodules=mlp)
    if spec.layers:
        layer.module = Layer
        layer.params = {"own": own}
    if own.mixer == "delta_net":
        linears = DeltaNetLinears(attention.submodules.linear_qkv, attention.submodules.linear_proj)
        layer.submodules.self_attention = ModuleSpec(
            module=GatedDeltaNet, params={"net": spec.delta_net}, submodules=linears
        )
    return layer


def has_fused_attention(config: TransformerConfig) -> bool:
    """Return whether Transformer Engine has fused attention for both passes of this layer.

    Otherwise it silently pads all packed sequences to the longest and stores every attention
    score, which takes 4 GiB per head and sequence at 32K tokens in fp32.
    """
    head_dim = config.kv_channels
    if config.params_dtype == torch.float32 or head_dim % 8:
        return False
    capability = torch.cuda.get_device_capability()
    limits = []
    if capability >= HOPPER:  # On newer GPUs, cuDNN has no backward pass for wide heads.
        limits.append(MAX_FUSED_HEAD_DIM if capability == HOPPER else 128)
    if find_spec("flash_attn") is not None:
        limits.append(MAX_FUSED_HEAD_DIM if capability in WIDE_FLASH_ATTENTION else 192)
    return any(head_dim <= limit for limit in limits)


def _torch_layer(config: TransformerConfig) -> ModuleSpec:
    head_norm = RMSNorm if config.qk_layernorm else IdentityOp
    attention = SelfAttentionSubmodules(
        linear_qkv=RMSNormColumnParallelLinear,
        core_attention=CoreAttention,
        linear_proj=RowParallelLinear,
        q_layernorm=head_norm,
        k_layernorm=head_norm,
    )
    dense = MLPSubmodules(linear_fc1=RMSNormColumnParallelLinear, linear_fc2=RowParallelLinear)
    has_experts = config.num_moe_experts is not None  # Router and experts then share one norm.
    return ModuleSpec(
        module=TransformerLayer,
        submodules=TransformerLayerSubmodules(
            self_attention=ModuleSpec(
                module=SelfAttention,
                params={"attn_mask_type": AttnMaskType.causal},
                submodules=attention,
            ),
            self_attn_bda=get_bias_dropout_add,
            pre_mlp_layernorm=RMSNorm if has_experts else IdentityOp,
            mlp=torch_moe_spec() if has_experts else ModuleSpec(module=MLP, submodules=dense),
            mlp_bda=get_bias_dropout_add,
        ),
    )
