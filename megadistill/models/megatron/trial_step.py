"""Moves the student as Adam's first step would, and back again, without touching the optimizer.

Shape legend: P the entries of a block.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from megadistill.models.convert.adapters import BF16_STEP
from megadistill.models.megatron.sketch import BLOCK
from megadistill.models.megatron.training import Student

GOLDEN_STEP = 40_503
"""`BF16_STEP` divided by the golden ratio. Its multiples cover the remainders evenly."""


@contextmanager
def trial_steps(student: Student, eps: float) -> Iterator[Callable[[float], None]]:
    """Yield a function that puts the weights one step of a given rate from where they are now.

    The step follows the gradient that the student has just computed. The weights are kept on the
    host meanwhile, and are restored bit for bit. Must be called on all ranks.
    """
    parameters = dict(student.model.named_parameters())
    saved = [
        (parameters[name].data, parameters[name].data.to("cpu", copy=True), gradient)
        for name, gradient in student.whole_gradients().items()
    ]
    size = BLOCK[student.world.device.type]
    offsets_P = (torch.arange(size, device=student.world.device) * GOLDEN_STEP % BF16_STEP).int()

    def move(rate: float) -> None:
        for weight, original, gradient in saved:
            weight.copy_(original)
            for start in range(0, weight.numel(), size):
                weight_P = weight.view(-1)[start : start + size]
                gradient_P = gradient.view(-1)[start : start + size]
                moved_P = weight_P.float() - rate * gradient_P / (gradient_P.abs() + eps)
                is_bf16 = weight_P.dtype == torch.bfloat16
                weight_P.copy_(_rounded(moved_P, offsets_P) if is_bf16 else moved_P)

    try:
        yield move
    finally:
        for weight, original, _ in saved:
            weight.copy_(original)


def _rounded(values_P: Tensor, offsets_P: Tensor) -> Tensor:
    """Round to bf16 without bias. Rounding to the nearest number would undo a small step."""
    bits_P = values_P.view(torch.int32) + offsets_P[: len(values_P)]
    return (bits_P & -BF16_STEP).view(torch.float32)
