"""Solves one linear layer by weighted least squares, from sums that are accumulated in chunks.

With inputs x from the fitted model, targets y from the teachers and token weights w,

    G = Σ w x xᵀ        W = W₀ + (Σ w (y - W₀x) xᵀ) (G + λ diag G)⁻¹

The ridge λ pulls toward the weight average W₀, which is kept wherever the tokens say nothing.

Shape legend: N tokens, I input features, O output features.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.summary import Fallback

RIDGE = 0.02
RETRY_FACTORS = (1, 10, 100)
"""The factors on the ridge with which the solve is tried, if the sums are singular."""
DIAGONAL_FLOOR = 1e-4
"""The smallest ridge of a feature, relative to the median. Some features are almost always zero."""
INEXACT_RIDGE = 0.08
INEXACT_FLOOR = 1.0
"""The same two if a teacher reads other prompts, so that no weight can reach the targets. Trying to
puts large weights on weak features, which generalize badly and make later training unstable.
"""
STRIPS = 4
"""G is symmetric, so only the upper triangle is summed, in this many strips."""
SOLVED_ROWS = 4096
"""The rows of a weight that are solved at a time, which bounds the memory used by float64."""

Inputs = tuple[Tensor, Tensor, Tensor]
"""A layer's `[N, I]` inputs in the fitted model and in a teacher, and the `[N]` token weights."""


@dataclass(frozen=True, slots=True)
class Solution:
    """A fitted weight."""

    weight_OI: Tensor
    fallback: Fallback | None
    factor_II: Tensor | None = None
    """The float64 Cholesky factor of G + λ diag G, unless the weight is W₀."""


class Sums:
    """The sums from which one weight is solved. All ranks must call `solve` together."""

    def __init__(self, start_OI: Tensor) -> None:
        """Begin with no tokens. `start_OI` is W₀."""
        self._start_OI = start_OI
        size = start_OI.shape[1]
        self._gram_II = torch.zeros(size, size, device=start_OI.device)
        self._residual_OI = torch.zeros(start_OI.shape, device=start_OI.device)
        self._num_tokens = 0

    def add_errors(self, inputs_NI: Tensor, errors_NO: Tensor, weights_N: Tensor) -> None:
        """Add tokens, given the errors y - W₀x of the average on them."""
        roots_N1 = weights_N.sqrt()[:, None]
        scaled_NI = inputs_NI.float() * roots_N1
        _add_upper(self._gram_II, scaled_NI)
        self._residual_OI.addmm_((errors_NO.float() * roots_N1).T, scaled_NI)
        self._num_tokens += len(inputs_NI)

    def add_teacher(
        self,
        teacher_OI: Tensor,
        batches: Iterable[Inputs],
        bias_error_O: Tensor | None = None,
    ) -> None:
        """Add tokens whose targets are a teacher's weight times the teacher's own inputs.

        `bias_error_O` is the teacher's bias minus the fitted model's. The targets are never
        computed, which is faster for a layer with more outputs than inputs.
        """
        gram_II = torch.zeros_like(self._gram_II)
        drift_II = torch.zeros_like(self._gram_II)
        total_I = torch.zeros(len(gram_II), device=gram_II.device)
        for inputs_NI, teacher_NI, weights_N in batches:
            roots_N1 = weights_N.sqrt()[:, None]
            scaled_NI = inputs_NI.float() * roots_N1
            _add_upper(gram_II, scaled_NI)
            drift_II.addmm_(((teacher_NI.float() - inputs_NI.float()) * roots_N1).T, scaled_NI)
            total_I += (scaled_NI * roots_N1).sum(0)
            self._num_tokens += len(inputs_NI)
        self._gram_II += gram_II
        gram_II = _symmetric(gram_II)
        for residual, teacher, start in _row_groups(self._residual_OI, teacher_OI, self._start_OI):
            # y - W₀x = W (x' - x) + (W - W₀) x, which is exactly zero for equal models.
            residual.addmm_(teacher.float(), drift_II)
            residual.addmm_(teacher.float() - start.float(), gram_II)
        if bias_error_O is not None:
            self._residual_OI.addr_(bias_error_O.float(), total_I)

    def solve(self, ranks: Ranks, dtype: torch.dtype, *, is_inexact: bool = False) -> Solution:
        """Return the fitted weight, rounded to `dtype`."""
        ranks.sum_(self._gram_II)
        ranks.sum_(self._residual_OI)
        num_tokens = ranks.total(self._num_tokens)
        if not num_tokens:
            return Solution(self._start_OI, "no tokens")
        if not (self._gram_II.isfinite().all() and self._residual_OI.isfinite().all()):
            return Solution(self._start_OI, "non-finite sums")
        # With fewer tokens than features, any targets could be matched exactly.
        shortage = max(1.0, len(self._gram_II) / num_tokens)
        ridge = INEXACT_RIDGE if is_inexact else RIDGE
        floor = INEXACT_FLOOR if is_inexact else DIAGONAL_FLOOR
        for factor in RETRY_FACTORS:
            if solved := self._solved(factor * ridge * shortage**2, floor, dtype):
                weight_OI, factor_II = solved
                if factor > 1:
                    return Solution(weight_OI, "singular sums", factor_II)
                return Solution(weight_OI, "too few tokens" if shortage > 1 else None, factor_II)
        return Solution(self._start_OI, "singular sums")

    def _solved(
        self, ridge: float, relative_floor: float, dtype: torch.dtype
    ) -> tuple[Tensor, Tensor] | None:
        gram_II = _symmetric(self._gram_II).double()
        diagonal_I = gram_II.diagonal()
        used_I = diagonal_I[diagonal_I > 0]
        floor = relative_floor * float(used_I.median()) if len(used_I) else 0.0
        diagonal_I += ridge * diagonal_I.clamp(min=floor)
        factor_II, failure = torch.linalg.cholesky_ex(gram_II)
        del gram_II, diagonal_I
        if failure:
            return None
        weight_OI = torch.empty_like(self._start_OI, dtype=dtype)
        for weight, residual, start in _row_groups(weight_OI, self._residual_OI, self._start_OI):
            weight.copy_(start.double() + torch.cholesky_solve(residual.double().T, factor_II).T)
        return (weight_OI, factor_II) if weight_OI.isfinite().all() else None


def _row_groups(*tensors_OI: Tensor) -> Iterator[tuple[Tensor, ...]]:
    return zip(*(torch.split(tensor, SOLVED_ROWS) for tensor in tensors_OI), strict=True)


def _add_upper(gram_II: Tensor, scaled_NI: Tensor) -> None:
    width = math.ceil(len(gram_II) / STRIPS)
    for start in range(0, len(gram_II), width):
        strip = slice(start, start + width)
        gram_II[strip, start:].addmm_(scaled_NI[:, strip].T, scaled_NI[:, start:])


def _symmetric(gram_II: Tensor) -> Tensor:
    return gram_II.triu().add_(gram_II.triu(1).T)
