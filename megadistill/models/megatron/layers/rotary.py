"""RoPE. Its frequencies and scales are in fp32, with transformers' order of operations."""

import math

import torch
from megatron.core.models.common.embeddings.rope_utils import apply_rotary_pos_emb
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megadistill.models.architectures.positions import (
    LinearScaling,
    Llama3Scaling,
    LongRopeScaling,
    ProportionalScaling,
    Rotary,
    YarnScaling,
    yarn_mscale,
)
from megadistill.models.megatron.layers.configs import changed

FUSED_ROPE_ELEMENTS = 2**31
"""The most elements that a tensor may span in Transformer Engine's RoPE, with its int32 offsets."""


def rotate(x_SBHD: Tensor, angles_S11R: Tensor, config: TransformerConfig) -> Tensor:
    """Rotate the first R channels of each head by its token's angles."""
    if len(x_SBHD) * x_SBHD.stride(0) > FUSED_ROPE_ELEMENTS:
        config = changed(config, apply_rope_fusion=False)
    rotated: Tensor = apply_rotary_pos_emb(x_SBHD, angles_S11R, config=config)
    return rotated


def scale_rotated(query: Tensor, rotary: Rotary) -> Tensor:
    """Apply the scale of the rotated queries and keys, to the queries alone.

    Megatron scales the cosines and sines instead, but not in its fused kernel.
    """
    if (scale := attention_scale(rotary) ** 2) == 1:
        return query
    rotated, rest = query.tensor_split([rotary.dim], -1)
    return torch.cat([rotated * scale, rest], -1)


def frequencies(rotary: Rotary, longest: int) -> Tensor:
    """Return the fp32 inverse frequencies `[dim / 2]` for sequences of up to `longest` tokens."""
    wavelengths = rotary.theta ** (torch.arange(0, rotary.dim, 2, dtype=torch.float32) / rotary.dim)
    match rotary.scaling:
        case None:
            return 1.0 / wavelengths
        case LinearScaling(factor=factor):
            return 1.0 / wavelengths / factor
        case ProportionalScaling(partial_rotary_factor=share, factor=factor):
            inv_freq = 1.0 / wavelengths / factor
            inv_freq[int(share * rotary.dim // 2) :] = 0.0
            return inv_freq
        case Llama3Scaling():
            return _llama3(1.0 / wavelengths, rotary.scaling)
        case YarnScaling():
            return _yarn(wavelengths, rotary, rotary.scaling)
        case LongRopeScaling() as scaling:
            is_long = longest > scaling.original_max_position_embeddings
            factors = scaling.long_factor if is_long else scaling.short_factor
            return 1.0 / (torch.tensor(factors, dtype=torch.float32) * wavelengths)


def attention_scale(rotary: Rotary) -> float:
    """Return the factor that multiplies the rotated queries and keys."""
    scaling = rotary.scaling
    if not isinstance(scaling, YarnScaling | LongRopeScaling):
        return 1.0
    if scaling.attention_factor is not None:
        return scaling.attention_factor
    if isinstance(scaling, LongRopeScaling):
        original = scaling.original_max_position_embeddings
        return math.sqrt(1 + math.log(max(scaling.factor, 1.0)) / math.log(original))
    if scaling.mscale and scaling.mscale_all_dim:
        return yarn_mscale(scaling.factor, scaling.mscale) / yarn_mscale(
            scaling.factor, scaling.mscale_all_dim
        )
    return yarn_mscale(scaling.factor, 1.0)


def _llama3(inv_freq: Tensor, scaling: Llama3Scaling) -> Tensor:
    """Apply Llama 3 scaling: divide low frequencies by `factor` and interpolate the middle ones."""
    original = scaling.original_max_position_embeddings
    longest = original / scaling.low_freq_factor
    shortest = original / scaling.high_freq_factor
    wavelength = 2 * math.pi / inv_freq
    slow = torch.where(wavelength > longest, inv_freq / scaling.factor, inv_freq)
    smooth = (original / wavelength - scaling.low_freq_factor) / (
        scaling.high_freq_factor - scaling.low_freq_factor
    )
    between = (1 - smooth) * slow / scaling.factor + smooth * slow
    is_between = ~(wavelength < shortest) * ~(wavelength > longest)
    return torch.where(is_between, between, slow)


def _yarn(wavelengths: Tensor, rotary: Rotary, scaling: YarnScaling) -> Tensor:
    """Apply YaRN scaling: divide low frequencies by `factor`, with a linear ramp over channels."""

    def channel(turns: float) -> float:
        """Return the channel that completes `turns` rotations within the original context."""
        context = scaling.original_max_position_embeddings
        return rotary.dim * math.log(context / (turns * 2 * math.pi)) / (2 * math.log(rotary.theta))

    first = max(channel(scaling.beta_fast), 0)
    last = min(channel(scaling.beta_slow), rotary.dim - 1)
    if scaling.truncate:
        first = math.floor(first)
        last = math.ceil(last)
    channels = torch.arange(rotary.dim // 2, dtype=torch.float32)
    ramp = ((channels - first) / (last - first or 0.001)).clamp(0, 1)
    unscaled = 1 - ramp
    return 1.0 / (scaling.factor * wavelengths) * (1 - unscaled) + 1.0 / wavelengths * unscaled
