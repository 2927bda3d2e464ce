"""Mamba-2, the recurrent layer of Nemotron-H, for both CPUs and GPUs.

Tensor parallelism splits the groups, each with its heads. Megatron's own layer cannot be built
without mamba-ssm, which must be compiled for a GPU. The recurrence is linear attention with one
decay per head, so on GPUs it runs flash-linear-attention's kernels for that.

Shape legend: T tokens of a micro-batch, A the same with shared prefixes expanded, G groups and H
heads of this rank, P size of a head, N size of the state.
"""

import inspect
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from megatron.core.tensor_parallel import set_tensor_model_parallel_attributes
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.nn import functional

from megadistill.models.architectures.model_spec import MambaSpec
from megadistill.models.megatron.layers.delta_rule import prefer_triton_kernels
from megadistill.models.megatron.layers.norms import ShardedParameters, new_parameter
from megadistill.models.megatron.layers.recurrent import convolve
from megadistill.models.megatron.layers.sequences import Sequences

CHUNK = 64
"""The tokens that the PyTorch scan handles at once. It changes only the rounding."""

Inputs = tuple[Tensor, Tensor, Tensor, Tensor]
"""x `[A, H, P]`, the fp32 time steps `[A, H]`, and B and C `[A, G, N]`."""


class MambaCore(ShardedParameters, torch.nn.Module):
    """Everything between the projections: the convolution, the scan and the gated norm."""

    axes: Mapping[str, int] = dict.fromkeys(
        ("conv_weight", "conv_bias", "A_log", "dt_bias", "D", "norm_weight"), 0
    )

    def __init__(self, config: TransformerConfig, mamba: MambaSpec, group: Any) -> None:
        super().__init__()
        self.tp_group = group
        self._eps = config.layernorm_epsilon
        self._num_groups = mamba.num_groups // group.size()
        self._widths = [size // mamba.num_groups for size in mamba.input_sizes]
        """The channels of each input that belong to one group."""
        channels = sum(mamba.conv_sizes) // group.size()
        num_heads = mamba.num_heads // group.size()
        self.conv_weight = new_parameter(config, channels, mamba.conv_size)
        self.conv_bias = new_parameter(config, channels)
        self.A_log = new_parameter(config, num_heads)
        self.dt_bias = new_parameter(config, num_heads)
        self.D = new_parameter(config, num_heads)
        self.norm_weight = new_parameter(config, num_heads * mamba.head_dim)
        for name in self.axes:
            set_tensor_model_parallel_attributes(self.get_parameter(name), True, 0, 1)

    def forward(self, projected: Tensor, sequences: Sequences) -> Tensor:
        """Map the input projection's output `[T, ...]` to `[T, H P]`."""
        gate_width, *conv_widths, step_width = self._widths
        by_group = torch.unflatten(projected, 1, (self._num_groups, -1))
        gate, mixed, step = torch.split(by_group, [gate_width, sum(conv_widths), step_width], 2)
        expanded = sequences.expanded(mixed).flatten(1)
        convolved = convolve(expanded, sequences.lengths, self.conv_weight, self.conv_bias)
        x, b_AGN, c_AGN = torch.split(convolved.view(-1, *mixed.shape[1:]), conv_widths, 2)
        x_AHP = x.reshape(len(x), len(self.D), -1)
        step_AH = sequences.expanded(functional.softplus(step.flatten(1).float() + self.dt_bias))
        # Triton multiplies fp32 in TF32, which `precision: fp32` rules out.
        scan = fused_scan if x.is_cuda and x.dtype != torch.float32 else torch_scan
        inputs = x_AHP, step_AH, b_AGN, c_AGN
        scanned_AHP = scan(inputs, -self.A_log.float().exp(), sequences.lengths)
        output = sequences.reduced(scanned_AHP + x_AHP * self.D[:, None]).reshape(gate.shape)
        gated = output * functional.silu(gate)
        normed = functional.rms_norm(gated, (gate_width,), eps=self._eps).flatten(1)
        return self.norm_weight * normed.to(projected.dtype)


def fused_scan(inputs: Inputs, rates_H: Tensor, lengths: Sequence[int]) -> Tensor:
    """Scan all sequences at once, given each head's log decay per unit of time."""
    from fla.ops.simple_gla import chunk_simple_gla  # noqa: PLC0415 - GPUs only

    prefer_triton_kernels()
    x_AHP, step_AH, b_AGN, c_AGN = inputs
    query, key = (one.repeat_interleave(len(rates_H) // one.size(1), 1) for one in (c_AGN, b_AGN))
    value = (x_AHP * step_AH[..., None]).to(x_AHP.dtype)
    bounds = torch.tensor([0, *accumulate(lengths)])
    outputs: Tensor
    outputs, _ = chunk_simple_gla(
        *(one[None].contiguous() for one in (query, key, value, step_AH * rates_H)),
        scale=1.0,
        cu_seqlens=bounds.to(x_AHP.device, non_blocking=True),
        cu_seqlens_cpu=bounds,
    )
    return outputs[0]


def torch_scan(inputs: Inputs, rates_H: Tensor, lengths: Sequence[int]) -> Tensor:
    """Like `fused_scan`, with transformers' PyTorch implementation on each sequence."""
    # Imported here because it takes seconds, and the other families do not need it.
    from transformers.models.nemotron_h import modeling_nemotron_h  # noqa: PLC0415

    # The decorated function calls mamba-ssm if that is installed, even on a CPU.
    scan = inspect.unwrap(modeling_nemotron_h.mamba2_chunk_scan)
    parts = zip(*(torch.split(one[None], list(lengths), 1) for one in inputs), strict=True)
    return torch.cat([scan(x, step, rates_H, b, c, CHUNK)[0] for x, step, b, c in parts])
