"""The Megatron layer spec, with plain PyTorch modules or, on GPUs, Transformer Engine's."""

from importlib.util import find_spec
from typing import Any

import torch
from megatron.core.extensions.transformer_engine import TEDotProductAttention
from megatron.core.fusions.fused_bias_dropout import get_bias_dropout_add
from megatron.core.transformer.attention import SelfAttentionSubmodules
from megatron.core.transformer.enums import AttnMaskType
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.mlp import MLP, MLPSubmodules
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import TransformerLayer, TransformerLayerSubmodules

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.layers.attention import CoreAttention
from megadistill.models.megatron.layers.delta_net import DeltaNetCore
from megadistill.models.megatron.layers.experts import moe_spec
from megadistill.models.megatron.layers.latent_attention import LatentAttention
from megadistill.models.megatron.layers.layer import Layer
from megadistill.models.megatron.layers.linears import Modules, modules
from megadistill.models.megatron.layers.mamba import MambaCore
from megadistill.models.megatron.layers.recurrent import Recurrent
from megadistill.models.megatron.layers.self_attention import SelfAttention

HOPPER = (9, 0)
"""The lowest compute capability on which cuDNN attention supports packed sequences."""
MAX_FUSED_HEAD_DIM = 256
WIDE_FLASH_ATTENTION = ((8, 0), (9, 0), (10, 0), (12, 0))
"""The compute capabilities on which Transformer Engine gives flash-attn heads of 256 channels."""
PACKED_SINKS = 91800
"""The first version of cuDNN that supports sinks in packed sequences."""


def block_spec(
    spec: ModelSpec, config: TransformerConfig, layers: range, *, transformer_engine: bool
) -> TransformerBlockSubmodules:
    """Return the spec of a stage's decoder: its `layers` and the final norm."""
    classes = modules(transformer_engine=transformer_engine)
    layer_specs = []
    for own in map(spec.of_layer, layers):
        is_fused = transformer_engine and has_fused_attention(own, config.params_dtype)
        core = TEDotProductAttention if is_fused else CoreAttention
        parts = TransformerLayerSubmodules(**_mixer(spec, own, classes, core), **_mlp(own, classes))
        if spec.layers:
            layer_specs.append(ModuleSpec(module=Layer, params={"own": own}, submodules=parts))
        else:
            layer_specs.append(ModuleSpec(module=TransformerLayer, submodules=parts))
    return TransformerBlockSubmodules(layer_specs=layer_specs, layer_norm=classes.norm)


def _mixer(spec: ModelSpec, own: ModelSpec, classes: Modules, core: Any) -> dict[str, Any]:
    """Return the submodules of the first half of a layer. Those that are left out do nothing."""
    if own.mixer == "none":
        return {}
    parts = {"self_attn_bda": get_bias_dropout_add}
    params: dict[str, Any]
    if not own.attends:
        params = {"sizes": own.recurrent, "core": MambaCore if own.mamba else DeltaNetCore}
        mixer = ModuleSpec(module=Recurrent, params=params, submodules=classes)
    elif own.latent:
        parts["input_layernorm"] = classes.norm
        params = {"model": spec, "core": core}
        mixer = ModuleSpec(module=LatentAttention, params=params, submodules=classes)
    else:
        head_norm = classes.norm if own.qk_norm else IdentityOp
        submodules = SelfAttentionSubmodules(
            linear_qkv=classes.column if own.norms == "after" else classes.normed_column,
            core_attention=core,
            linear_proj=classes.row,
            q_layernorm=head_norm,
            k_layernorm=head_norm,
        )
        params = {"attn_mask_type": AttnMaskType.causal, "model": spec}
        mixer = ModuleSpec(module=SelfAttention, params=params, submodules=submodules)
    return parts | {"self_attention": mixer}


def _mlp(own: ModelSpec, classes: Modules) -> dict[str, Any]:
    """Return the submodules of the second half of a layer, like `_mixer`."""
    if own.mixture:
        return {
            # The router and the experts share one norm, except in Gemma 4.
            "pre_mlp_layernorm": IdentityOp if own.mixture.router == "scaled" else classes.norm,
            "mlp": moe_spec(own.mixture, classes),
            "mlp_bda": get_bias_dropout_add,
        }
    if not own.ffn_size:
        return {}
    first = classes.column if own.norms == "after" else classes.normed_column
    dense = MLPSubmodules(linear_fc1=first, linear_fc2=classes.row)
    return {"mlp": ModuleSpec(module=MLP, submodules=dense), "mlp_bda": get_bias_dropout_add}


def has_fused_attention(own: ModelSpec, dtype: torch.dtype) -> bool:
    """Return whether Transformer Engine has fused attention for both passes of this layer.

    Otherwise it silently pads all packed sequences to the longest and stores every attention
    score, which takes 4 GiB per head and sequence at 32K tokens in fp32.
    """
    if dtype == torch.float32 or own.head_dim % 8 or own.value_dim % 8:
        return False
    capability = torch.cuda.get_device_capability()
    cudnn = torch.backends.cudnn.version() or 0  # type: ignore[no-untyped-call]
    limits = []
    if capability >= HOPPER and (not own.attention_sinks or cudnn >= PACKED_SINKS):
        # On newer GPUs, cuDNN has no backward pass for wide heads.
        limits.append(MAX_FUSED_HEAD_DIM if capability == HOPPER else 128)
    is_plain = not own.attention_sinks and own.head_dim == own.value_dim
    if is_plain and find_spec("flash_attn") is not None:
        limits.append(MAX_FUSED_HEAD_DIM if capability in WIDE_FLASH_ATTENTION else 192)
    return any(max(own.head_dim, own.value_dim) <= limit for limit in limits)
