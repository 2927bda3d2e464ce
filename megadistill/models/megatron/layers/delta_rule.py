"""The gated delta rule on packed sequences: flash-linear-attention's kernels, or plain PyTorch.

Shape legend: A tokens of all sequences, G key heads, H value heads, K and V their sizes.
"""

import inspect
import os
from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

Inputs = tuple[Tensor, Tensor, Tensor, Tensor, Tensor]
"""Queries and keys `[A, G, K]`, values `[A, H, V]`, fp32 log decays and update rates `[A, H]`."""


def delta_rule(inputs: Inputs, lengths: Sequence[int]) -> Tensor:
    """Return the outputs `[A, H, V]`. Every sequence starts from an empty state."""
    values_AHV = inputs[2]
    # Triton multiplies fp32 in TF32, which `precision: fp32` rules out.
    is_fused = values_AHV.is_cuda and values_AHV.dtype != torch.float32
    return (fused_delta_rule if is_fused else torch_delta_rule)(inputs, lengths)


def fused_delta_rule(inputs: Inputs, lengths: Sequence[int]) -> Tensor:
    """Run flash-linear-attention's kernels on all sequences at once."""
    from fla.ops.gated_delta_rule import chunk_gated_delta_rule  # noqa: PLC0415 - GPUs only

    prefer_triton_kernels()
    bounds = torch.tensor([0, *accumulate(lengths)])
    outputs: Tensor
    outputs, _ = chunk_gated_delta_rule(
        *(x[None].contiguous() for x in inputs),
        use_qk_l2norm_in_kernel=True,
        cu_seqlens=bounds.to(inputs[0].device, non_blocking=True),
        cu_seqlens_cpu=bounds,
    )
    return outputs[0]


def prefer_triton_kernels() -> None:
    """Keep the backward pass on Hopper from using TileLang, which needs nvcc and g++."""
    from fla.utils import TRITON_ABOVE_3_7_1  # noqa: PLC0415 - GPUs only

    if TRITON_ABOVE_3_7_1:  # fla refuses older versions there, whose gradients are wrong.
        os.environ.setdefault("FLA_TILELANG", "0")


def torch_delta_rule(inputs: Inputs, lengths: Sequence[int]) -> Tensor:
    """Run transformers' PyTorch implementation on each sequence, because it ignores boundaries."""
    # Imported here because it takes seconds, and the other families do not need it.
    from transformers.models.qwen3_5 import modeling_qwen3_5  # noqa: PLC0415

    # The decorated function calls flash-linear-attention if that is installed, even on a CPU.
    rule = inspect.unwrap(modeling_qwen3_5.torch_chunk_gated_delta_rule)
    outputs = []
    parts = (torch.split(x, list(lengths)) for x in inputs)
    for query, key, value, decay, rate in zip(*parts, strict=True):
        repeats = value.size(1) // key.size(1)
        heads = (x.repeat_interleave(repeats, 1) if repeats > 1 else x for x in (query, key))
        batch = (x[None] for x in (*heads, value, decay, rate))
        outputs.append(rule(*batch, use_qk_l2norm_in_kernel=True)[0][0])
    return torch.cat(outputs)
