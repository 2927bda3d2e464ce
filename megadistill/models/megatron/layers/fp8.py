"""FP8 matmuls: Transformer Engine's recipes on GPUs, and their emulation in plain PyTorch.

An emulated matmul rounds both operands to e4m3 with the scales of Transformer Engine's recipe, and
multiplies them in the model's dtype. The backward pass uses the rounded operands.

Shape legend: N rows, I inputs.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from torch import Tensor
from torch.nn import functional

from megadistill.config.schema import Precision
from megadistill.models.megatron.layers.linears import GroupedLinear, ReplicatedLinear

RECIPES: Mapping[Precision, str] = {"fp8_current": "tensorwise", "fp8_blockwise": "blockwise"}
"""Megatron's name for the Transformer Engine recipe of each precision."""
FORMATS: Mapping[Precision, str] = {"fp8_current": "hybrid", "fp8_blockwise": "e4m3"}
"""The FP8 formats. `hybrid` uses e5m2 for gradients, which need its range with a single scale."""
EMULATED: Mapping[Precision, str] = {
    "fp8_emulated": "tensorwise",
    "fp8_emulated_blockwise": "blockwise",
}
"""The recipe that each emulated precision imitates."""
BLOCK = 128
"""The scaling block size: 128 x 128 for weights, and 1 x 128 for activations."""
E4M3 = torch.float8_e4m3fn
LARGEST = torch.finfo(E4M3).max


class _Rounded(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, scale: Tensor) -> Tensor:
        return ((x.float() * scale).to(E4M3).float() / scale).to(x.dtype)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


def round_tensor(x: Tensor, group: dist.ProcessGroup | None = None) -> Tensor:
    """Round `x` to e4m3 with one scale (Float8CurrentScaling), keeping its dtype.

    The largest magnitude on any rank of `group` sets the scale. The gradient passes straight
    through.
    """
    amax = x.detach().abs().amax().float() if x.numel() else x.new_zeros((), dtype=torch.float32)
    if group is not None:
        dist.all_reduce(amax, dist.ReduceOp.MAX, group=group)
    return _Rounded.apply(x, _scale(amax))  # type: ignore[no-any-return, no-untyped-call]


def round_blocks(x: Tensor, num_rows: int) -> Tensor:
    """Round `x` with a power-of-two scale per `num_rows` x 128 block (Float8BlockScaling).

    Unlike Transformer Engine, this allows partial blocks at the edges.
    """
    x_NI = x.detach().reshape(-1, x.size(-1))
    if not len(x_NI):
        return x
    blocks = functional.max_pool2d(x_NI.abs().float()[None], (num_rows, BLOCK), ceil_mode=True)[0]
    scale = torch.exp2(torch.floor(torch.log2(_scale(blocks))))
    scale = scale.repeat_interleave(num_rows, 0)[: x_NI.size(0)]
    scale = scale.repeat_interleave(BLOCK, 1)[:, : x_NI.size(1)]
    return _Rounded.apply(x, scale.view(x.shape))  # type: ignore[no-any-return, no-untyped-call]


def _scale(amax: Tensor) -> Tensor:
    """Return the scale that maps `amax` to the largest e4m3 value, or 1 if `amax` is zero."""
    return torch.where(amax == 0, 1.0, LARGEST / amax)


@dataclass
class Emulation:
    """The FP8 emulation that wraps the matmuls of a model's linear layers."""

    blockwise: bool
    enabled: bool = True

    def product(
        self, multiply: Callable[..., Tensor], *, input: Tensor, weight: Tensor, **layout: Any
    ) -> Tensor:
        """Call `multiply` with rounded operands. `layout` holds Megatron's parallel options."""
        if self.enabled and self.blockwise:
            input, weight = round_blocks(input, 1), round_blocks(weight, BLOCK)
        elif self.enabled:
            # As in Transformer Engine, sequence-parallel ranks agree on one scale.
            group = layout["tp_group"] if layout.get("sequence_parallel") else None
            input, weight = round_tensor(input, group), round_tensor(weight)
        return multiply(input=input, weight=weight, **layout)


def emulate(model: LanguageModule, recipe: str) -> None:
    """Make all linear layers of `model`, which must be plain PyTorch, round their operands."""
    model.fp8_emulation = emulation = Emulation(blockwise=recipe == "blockwise")
    linear = ColumnParallelLinear | RowParallelLinear | GroupedLinear | ReplicatedLinear
    for module in model.modules():
        if isinstance(module, linear):
            matmul = partial(emulation.product, module._forward_impl)
            module._forward_impl = matmul


@contextlib.contextmanager
def without_fp8(model: LanguageModule) -> Iterator[None]:
    """Run the model's matmuls in the dtype of its weights within this context."""
    emulation: Emulation | None = getattr(model, "fp8_emulation", None)
    recipe, model.config.fp8 = model.config.fp8, None
    if emulation is not None:
        emulation.enabled = False
    try:
        yield
    finally:
        model.config.fp8 = recipe
        if emulation is not None:
            emulation.enabled = True
