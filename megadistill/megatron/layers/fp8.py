"""Products in FP8: Transformer Engine's on a GPU, and their emulation in plain torch on any device.

An emulated product rounds both factors to e4m3 with the scales of Transformer Engine's recipes, and multiplies
them in the model's own type; its gradient is that of the rounded factors. Shape legend: N rows, I inputs.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.models.gpt import GPTModel
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from torch import Tensor
from torch.nn import functional

from megadistill.config.schema import Precision
from megadistill.megatron.layers.experts import GroupedLinear

RECIPES: Mapping[Precision, str] = {"fp8_current": "tensorwise", "fp8_blockwise": "blockwise"}
"""Precision -> Megatron's name of Transformer Engine's recipe."""
FORMATS: Mapping[Precision, str] = {"fp8_current": "hybrid", "fp8_blockwise": "e4m3"}
"""`hybrid` has gradients in e5m2, whose range one scale for all of them needs."""
EMULATED: Mapping[Precision, str] = {
    "fp8_emulated": "tensorwise",
    "fp8_emulated_blockwise": "blockwise",
}
"""Precision -> the recipe that is emulated."""
BLOCK = 128
"""Side of a weight's blocks, and length of an activation's, which have one row."""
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
    """`x` in e4m3 with one scale, in its own type; the gradient passes straight through.

    The largest value of all ranks of `group` sets the scale (recipe Float8CurrentScaling).
    """
    largest = x.detach().abs().amax().float() if x.numel() else x.new_zeros((), dtype=torch.float32)
    if group is not None:
        dist.all_reduce(largest, dist.ReduceOp.MAX, group=group)
    return _Rounded.apply(x, _scale(largest))  # type: ignore[no-any-return, no-untyped-call]


def round_blocks(x: Tensor, num_rows: int) -> Tensor:
    """The same with a scale for each `num_rows` x 128 block, a power of two (Float8BlockScaling).

    Transformer Engine wants whole blocks; here the last ones may be smaller.
    """
    x_NI = x.detach().reshape(-1, x.size(-1))
    if not len(x_NI):
        return x
    blocks = functional.max_pool2d(x_NI.abs().float()[None], (num_rows, BLOCK), ceil_mode=True)[0]
    scale = torch.exp2(torch.floor(torch.log2(_scale(blocks))))
    scale = scale.repeat_interleave(num_rows, 0)[: x_NI.size(0)]
    scale = scale.repeat_interleave(BLOCK, 1)[:, : x_NI.size(1)]
    return _Rounded.apply(x, scale.view(x.shape))  # type: ignore[no-any-return, no-untyped-call]


def _scale(largest: Tensor) -> Tensor:
    """What brings the largest value to e4m3's; 1 for zeros."""
    return torch.where(largest == 0, 1.0, LARGEST / largest)


@dataclass
class Emulation:
    """Stands before the products of a model's linear layers."""

    blockwise: bool
    enabled: bool = True

    def product(
        self, multiply: Callable[..., Tensor], *, input: Tensor, weight: Tensor, **layout: Any
    ) -> Tensor:
        """`multiply` with both factors rounded; `layout` is what Megatron says about tensor parallelism."""
        if self.enabled and self.blockwise:
            input, weight = round_blocks(input, 1), round_blocks(weight, BLOCK)
        elif self.enabled:
            # Ranks that have a part of the sequence each agree on a scale, as Transformer Engine's do.
            group = layout["tp_group"] if layout.get("sequence_parallel") else None
            input, weight = round_tensor(input, group), round_tensor(weight)
        return multiply(input=input, weight=weight, **layout)


def emulate(model: GPTModel, recipe: str) -> None:
    """Have all linear layers of `model`, which are plain torch ones, round what they multiply."""
    model.fp8_emulation = emulation = Emulation(blockwise=recipe == "blockwise")
    for module in model.modules():
        if isinstance(module, ColumnParallelLinear | RowParallelLinear | GroupedLinear):
            product = partial(emulation.product, module._forward_impl)
            module._forward_impl = product  # type: ignore[method-assign]


@contextlib.contextmanager
def without_fp8(model: GPTModel) -> Iterator[None]:
    """Within it the model multiplies in the type of its weights."""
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
