"""Emulated FP8 against a table of e4m3's numbers, and what a model makes of it."""

from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from megadistill.models.megatron.layers.fp8 import Emulation, round_blocks, round_tensor
from megadistill.models.megatron.replica import STUDENT
from megadistill.types import FloatArray
from tests.models.megatron.ranks import nll
from tests.models.megatron.reference import random_samples, random_spans
from tests.models.megatron.test_trainer import MODEL, largest, opened

pytestmark = pytest.mark.megatron

Doubles = npt.NDArray[np.float64]
LENGTHS = (40, 23, 64, 31)
# 4 bits of exponent with bias 7 and 3 of mantissa; the highest code is no number (arXiv:2209.05433).
GRID = np.array(
    [m / 8 * 2.0**-6 for m in range(8)]
    + [(1 + m / 8) * 2.0 ** (e - 7) for e in range(1, 16) for m in range(8)][:-1]
)


def nearest(x: Doubles, scale: Doubles | float) -> Doubles:
    """The nearest numbers of the grid times the scale, halfway the even one."""
    distance = np.abs(np.abs(x * scale)[..., None] - GRID)
    lower = distance.argmin(-1)
    upper = np.minimum(lower + 1, len(GRID) - 1)
    is_tie = np.take_along_axis(distance, upper[..., None], -1)[..., 0] == distance.min(-1)
    index = np.where(is_tie & (lower % 2 == 1), upper, lower)
    return np.asarray(np.copysign(GRID[index], x) / scale)


def numbers(*shape: int) -> Tensor:
    """Of very different sizes, as activations are."""
    x = torch.randn(*shape, generator=torch.Generator().manual_seed(0))
    return (x * torch.exp(2 * x.roll(1, -1))).double().bfloat16()


def test_per_tensor_fp8_rounding_is_scaled_by_amax() -> None:
    x = numbers(37, 70).float()
    assert GRID.max() == 448
    expected = nearest(x.double().numpy(), float(np.float32(448) / x.abs().max().numpy()))
    np.testing.assert_allclose(round_tensor(x).numpy(), expected, rtol=1e-6)


@pytest.mark.parametrize("num_rows", [1, 128])
def test_each_block_has_a_scale_that_is_a_power_of_two(num_rows: int) -> None:
    x = numbers(150, 2, 300)
    x[:, :, 128:256] *= 0  # a block of zeros stays one
    rows = x.flatten(0, 1).double().numpy()
    expected = np.zeros_like(rows)
    for i in range(0, len(rows), num_rows):
        for j in range(0, 300, 128):
            block = rows[i : i + num_rows, j : j + 128]
            if block.any():
                scale = 2.0 ** np.floor(np.log2(448 / np.abs(block).max()))
                expected[i : i + num_rows, j : j + 128] = nearest(block, scale)
    found = round_blocks(x, num_rows)
    assert found.dtype == torch.bfloat16
    np.testing.assert_array_equal(found.flatten(0, 1).double().numpy(), expected)


@pytest.mark.parametrize("blockwise", [False, True])
def test_gradients_are_computed_from_the_quantized_inputs(blockwise: bool) -> None:
    x, weight = (numbers(*shape).float().requires_grad_() for shape in ((5, 140), (9, 140)))
    seen = []

    def multiply(input: Tensor, weight: Tensor) -> Tensor:
        seen.extend([input.detach(), weight.detach()])
        return input @ weight.t()

    product = Emulation(blockwise=blockwise).product(multiply, input=x, weight=weight)
    gradient = torch.randn(5, 9, generator=torch.Generator().manual_seed(1))
    product.backward(gradient)  # type: ignore[no-untyped-call]
    assert x.grad is not None
    assert weight.grad is not None
    assert not torch.equal(seen[0], x)
    torch.testing.assert_close(x.grad, gradient @ seen[1])
    torch.testing.assert_close(weight.grad, gradient.t() @ seen[0])


@pytest.mark.parametrize("precision", ["fp8_emulated", "fp8_emulated_blockwise"])
@pytest.mark.parametrize("model", [MODEL, "qwen2_moe"])
def test_student_and_teacher_match_in_fp8_and_match_bf16_with_fp8_disabled(
    models: Path, precision: str, model: str
) -> None:
    """In FP8 scores differ from bf16's, where the same model without it has them to the bit."""
    spans, samples = random_spans(LENGTHS), random_samples(LENGTHS)
    scores: dict[str, list[FloatArray]] = {}
    norms: dict[str, float] = {}
    for chosen in ("bf16", precision):
        with opened(models, model=model, precision=chosen, checks={"fp8_scores": True}) as trainer:
            assert trainer.scores_fp8 == (chosen != "bf16")
            scores[chosen] = trainer.whole_batch.score(STUDENT, spans)
            assert largest(scores[chosen], trainer.whole_batch.score("same", spans)) == 0.0
            trainer.scores_fp8 = False
            scores[f"{chosen} without"] = trainer.whole_batch.score(STUDENT, spans)
            assert (
                largest(scores[f"{chosen} without"], trainer.whole_batch.score("same", spans))
                == 0.0
            )
            norms[chosen] = trainer.whole_batch.step(samples, nll, learning_rate=1e-3).grad_norm
    assert largest(scores["bf16"], scores["bf16 without"]) == 0.0
    assert largest(scores["bf16"], scores[f"{precision} without"]) == 0.0
    assert 1e-2 < largest(scores["bf16"], scores[precision]) < 1.0
    assert norms[precision] != norms["bf16"], "the step stays FP8"
    assert norms[precision] == pytest.approx(norms["bf16"], rel=0.2)
