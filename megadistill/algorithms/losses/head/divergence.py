"""Full-vocabulary divergences between two LM heads, as values or as one-pass differentiable sums.

Student and teacher are each given as a head and hidden states. Both distributions are computed one
chunk at a time and discarded, so a teacher never has to send logits. With the student's
probabilities S and the teacher's T, the gradient of each divergence with respect to the student's
logits is S (g - sum S g), where

    forward KL(T || S)                                 S g = -T
    reverse KL(S || T)                                 S g = S log(S / T)
    JSD = b KL(T || M) + (1-b) KL(S || M)              S g = (1-b) S log(S / M)

and M = b T + (1-b) S. A row's gradient depends only on that row, so the same sweep computes it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from megadistill.algorithms.losses.head.alignment import align
from megadistill.algorithms.losses.head.backend import Divergence, backend_of
from megadistill.algorithms.losses.head.checks import check_hidden, check_pair, check_weights
from megadistill.algorithms.losses.head.gradients import GradientSums
from megadistill.algorithms.losses.head.logits import compute_logits, slopes_buffer, through_cap
from megadistill.algorithms.losses.head.projection import logits_buffer, tile_dtype
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead

FORWARD_KL = Divergence(name="forward_kl")
REVERSE_KL = Divergence(name="reverse_kl")
JSD = Divergence(name="jsd")
OVERLAP = Divergence(name="overlap")

ObserveLogits = Callable[[slice, Tensor], None]
"""`(rows, the student's logits of those rows)`, called before their gradient replaces them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Divergences:
    """Per-row values, in nats for the KLs. They are equal on every rank and have no gradient."""

    forward_kl_T: Tensor
    """KL(teacher || student)."""
    reverse_kl_T: Tensor
    """KL(student || teacher)."""
    overlap_T: Tensor
    """sum_v min(student, teacher), which is 1 minus the total variation distance."""


@torch.no_grad()
def divergences(
    student_head: VocabularyHead,
    student_hidden_TD: Tensor,
    teacher_head: VocabularyHead,
    teacher_hidden_TD: Tensor,
    *,
    temperature: float = 1.0,
) -> Divergences:
    """Compute both KL divergences and the overlap of every row, without gradient.

    The heads must share the vocabulary and the group, but may differ in hidden size, dtype and
    padding.
    """
    pair = _Pair.checked(
        student_head, student_hidden_TD, teacher_head, teacher_hidden_TD, temperature
    )
    values_T3 = student_hidden_TD.new_empty(
        student_hidden_TD.shape[0], 3, dtype=student_head.compute_dtype
    )
    backend = backend_of(student_head)
    buffers = pair.buffers()
    for rows in pair.rows():
        logits = pair.project(rows, buffers)
        for column, kind in enumerate((FORWARD_KL, REVERSE_KL, OVERLAP)):
            values_T3[rows, column] = backend.divergence(kind, logits, None, student_head)
    forward_T, reverse_T, overlap_T = values_T3.unbind(1)
    return Divergences(forward_kl_T=forward_T, reverse_kl_T=reverse_T, overlap_T=overlap_T)


def weighted_divergence(  # noqa: PLR0913 - two heads, their inputs, and the comparison
    student_head: VocabularyHead,
    student_hidden_TD: Tensor,
    teacher_head: VocabularyHead,
    teacher_hidden_TD: Tensor,
    weights_T: Tensor,
    kind: Divergence,
    *,
    temperature: float = 1.0,
    observe: ObserveLogits | None = None,
) -> tuple[Tensor, Tensor]:
    """Return `sum_t weights_t D_t`, differentiable for the student, and the per-row values D_t."""
    pair = _Pair.checked(
        student_head, student_hidden_TD, teacher_head, teacher_hidden_TD, temperature
    )
    pair = replace(pair, observe=observe)
    check_weights(student_hidden_TD, weights_T)
    loss, values_T = _WeightedDivergence.apply(  # type: ignore[no-untyped-call]
        student_hidden_TD, student_head.weight_VD, pair, weights_T, kind, torch.is_grad_enabled()
    )
    return loss, values_T


@dataclass(frozen=True, slots=True, kw_only=True)
class _Pair:
    """Two identically sharded heads, their hidden states, and their common temperature."""

    student: VocabularyHead
    student_hidden_TD: Tensor
    teacher: VocabularyHead
    teacher_hidden_TD: Tensor
    temperature: float
    observe: ObserveLogits | None = None

    @classmethod
    def checked(
        cls,
        student: VocabularyHead,
        student_hidden_TD: Tensor,
        teacher: VocabularyHead,
        teacher_hidden_TD: Tensor,
        temperature: float,
    ) -> _Pair:
        check_hidden(student, student_hidden_TD, temperature)
        check_hidden(teacher, teacher_hidden_TD, temperature)
        check_pair(student, student_hidden_TD, teacher, teacher_hidden_TD)
        return cls(
            student=student,
            student_hidden_TD=student_hidden_TD,
            teacher=align(teacher, student.weight_VD.shape[0]),
            teacher_hidden_TD=teacher_hidden_TD.detach(),
            temperature=temperature,
        )

    def rows(self) -> list[slice]:
        """Return the chunks of one sweep."""
        return self.student.chunks(self.student_hidden_TD.shape[0], num_heads=2)

    def buffers(self) -> tuple[Tensor, Tensor]:
        """Allocate one chunk of logits for each head, over this rank's token IDs."""
        shape = self.rows()[0].stop, self.student.num_true_rows
        return (
            logits_buffer(self.student_hidden_TD, *shape, self.student.compute_dtype),
            logits_buffer(self.teacher_hidden_TD, *shape, self.teacher.compute_dtype),
        )

    def project(
        self, rows: slice, buffers: tuple[Tensor, Tensor], cap_slopes: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Write the student's and the teacher's logits to the buffers, and return them."""
        student_CV, teacher_CV = (buffer[: rows.stop - rows.start] for buffer in buffers)
        student_CD = self.student_hidden_TD[rows].detach()
        teacher_CD = self.teacher_hidden_TD[rows]
        return (
            compute_logits(self.student, student_CD, self.temperature, student_CV, cap_slopes),
            compute_logits(self.teacher, teacher_CD, self.temperature, teacher_CV),
        )


class _WeightedDivergence(torch.autograd.Function):
    @staticmethod
    def forward(  # noqa: PLR0913 - autograd passes every input by position
        ctx: Any,  # torch has no public type for the context
        hidden_TD: Tensor,
        weight_VD: Tensor,
        pair: _Pair,
        weights_T: Tensor,
        kind: Divergence,
        wants_gradient: bool,
    ) -> tuple[Tensor, Tensor]:
        sums = GradientSums.start(ctx, pair.student, hidden_TD, wanted=wants_gradient)
        weights_T = weights_T.to(pair.student.compute_dtype)
        values_T = _sweep(pair, weights_T, kind, sums)
        sums.keep(ctx, pair.student)
        ctx.mark_non_differentiable(values_T)
        loss = (weights_T * values_T).sum(dtype=torch.float64).to(weights_T.dtype)
        return loss, values_T

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, upstream: Tensor, *_: Tensor) -> tuple[Tensor | None, ...]:
        return *GradientSums.kept(ctx, upstream).hand_out(ctx.head), *(None,) * 4


def _sweep(pair: _Pair, weights_T: Tensor, kind: Divergence, sums: GradientSums) -> Tensor:
    """Return each row's divergence, and accumulate the gradients in `sums`."""
    head = pair.student
    backend = backend_of(head)
    values_T = torch.empty_like(weights_T)
    buffers = pair.buffers()
    tiles = backend.make_tile(buffers[0], tile_dtype(head.weight_VD)) if sums.wanted else None
    cap_slopes = slopes_buffer(head, buffers[0]) if sums.wanted else None
    for rows in pair.rows():
        logits = pair.project(rows, buffers, cap_slopes)
        if pair.observe is not None:
            pair.observe(rows, logits[0])
        tile_CV = None if tiles is None else tiles[: rows.stop - rows.start]
        values_T[rows] = backend.divergence(kind, logits, tile_CV, head)
        if tile_CV is not None:
            through_cap(head, tile_CV, cap_slopes)
            scale_C = weights_T[rows] / pair.temperature
            sums.add(head, pair.student_hidden_TD, rows, tile_CV, scale_C)
    return values_T
