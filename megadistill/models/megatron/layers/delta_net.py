"""Gated DeltaNet, the linear attention of Qwen3.5, for both CPUs and GPUs.

Tensor parallelism splits the key heads, each with its value heads. Megatron's own layer cannot be
built without flash-linear-attention, and its PyTorch path does not support packed sequences.

Shape legend: T tokens of a micro-batch, A the same with shared prefixes expanded, G key heads and H
value heads of this rank, V size of a value head, C channels of the convolution.
"""

from collections.abc import Mapping
from typing import Any

import torch
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    set_tensor_model_parallel_attributes,
)
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.nn import functional

from megadistill.models.architectures.model_spec import DeltaNetSpec
from megadistill.models.megatron.layers.delta_rule import delta_rule
from megadistill.models.megatron.layers.norms import ShardedParameters, new_parameter
from megadistill.models.megatron.layers.recurrent import convolve
from megadistill.models.megatron.layers.sequences import Sequences


class DeltaNetCore(ShardedParameters, torch.nn.Module):
    """Everything between the projections: the convolution, the delta rule and the gated norm."""

    axes: Mapping[str, int] = {"conv_weight": 0, "A_log": 0, "dt_bias": 0}

    def __init__(self, config: TransformerConfig, net: DeltaNetSpec, group: Any) -> None:
        super().__init__()
        self.tp_group = group
        self._eps = config.layernorm_epsilon
        self._num_key_heads = net.num_key_heads // group.size()
        self._widths = [size // net.num_key_heads for size in net.input_sizes]
        """The channels of each input that belong to one key head."""
        self.conv_weight = new_parameter(config, sum(net.qkv_sizes) // group.size(), net.conv_size)
        self.A_log = new_parameter(config, net.num_value_heads // group.size())
        self.dt_bias = new_parameter(config, net.num_value_heads // group.size())
        self.norm_weight = new_parameter(config, net.value_dim)
        for name in self.axes:
            set_tensor_model_parallel_attributes(self.get_parameter(name), True, 0, 1)

    def forward(self, projected: Tensor, sequences: Sequences) -> Tensor:
        """Map the input projection's output `[T, ...]` to `[T, H V]`."""
        by_head = torch.unflatten(projected, 1, (self._num_key_heads, -1))
        mixed, gate, rate, decay = torch.split(
            by_head, [sum(self._widths[:3]), *self._widths[3:]], 2
        )
        mixed_AC = convolve(
            sequences.expanded(mixed).flatten(1), sequences.lengths, self.conv_weight
        )
        query, key, value = torch.split(mixed_AC.view(-1, *mixed.shape[1:]), self._widths[:3], 2)
        value_AHV = value.reshape(len(value), len(self.A_log), -1)
        rate_TH = rate.flatten(1).sigmoid()
        decay_TH = -self.A_log.float().exp() * functional.softplus(
            decay.flatten(1).float() + self.dt_bias
        )
        inputs = query, key, value_AHV, sequences.expanded(decay_TH), sequences.expanded(rate_TH)
        output_THV = sequences.reduced(delta_rule(inputs, sequences.lengths))
        # Every rank applies the same weight to its own heads, so their gradients must be summed.
        weight_V = copy_to_tensor_model_parallel_region(self.norm_weight, group=self.tp_group)
        normed = functional.rms_norm(output_THV, weight_V.shape, weight_V, self._eps)
        return (normed * functional.silu(gate).reshape(normed.shape)).flatten(1)
