"""The PyTorch backend, which runs all passes on one cache-sized block of rows at a time.

Ranks exchange their statistics block by block, so that each block is read from memory only once.
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from megadistill.algorithms.losses.head.backend import Divergence
from megadistill.algorithms.losses.head.projection import row_blocks
from megadistill.algorithms.losses.head.rows import RowStatistics, combine, join, sum_ranks
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead


def make_tile(logits_CV: Tensor, dtype: torch.dtype) -> Tensor:
    """Reuse the logits' memory if the dtype matches, or else allocate a new tile."""
    return logits_CV if dtype == logits_CV.dtype else torch.empty_like(logits_CV, dtype=dtype)


def cap(logits_CV: Tensor, limit: float, slopes_CV: Tensor | None) -> None:
    """Apply the soft cap in place, and write its derivative, 1 - tanh^2, to the slopes."""
    for block in row_blocks(logits_CV):
        tanh_BV = logits_CV[block].div_(limit).tanh_()
        if slopes_CV is not None:
            torch.square(tanh_BV, out=slopes_CV[block]).neg_().add_(1.0)
        tanh_BV *= limit


def scale_tile(tile_CV: Tensor, slopes_CV: Tensor) -> None:
    """Multiply the tile by the slopes."""
    for block in row_blocks(tile_CV):
        tile_CV[block].mul_(slopes_CV[block])


def statistics(logits_CV: Tensor, *, with_entropy: bool) -> RowStatistics:
    """Compute this shard's statistics, holding the exponentials of one block at a time."""
    blocks = row_blocks(logits_CV)
    scratch = _Scratch(logits_CV, blocks)
    parts = []
    for block in blocks:
        x, exps = scratch.blocks(block)
        parts.append(_exponentiate(logits_CV[block], x, exps, with_entropy=with_entropy))
    return join(parts)


def soften(
    logits_CV: Tensor, tile_CV: Tensor, head: VocabularyHead
) -> tuple[RowStatistics, Tensor]:
    """Write exp(z - maximum) to the tile, and return the statistics and the row factors.

    On one rank, the factor 1 / sum is returned instead of applied, which saves a pass. With several
    ranks, a shard may hold almost none of a row's mass and its factor may underflow, so it is
    applied to the tile.
    """
    group = head.group
    blocks = row_blocks(logits_CV, least_columns=head.weight_VD.shape[0])
    scratch = _Scratch(logits_CV, blocks)
    totals = []
    for block in blocks:
        x, _ = scratch.blocks(block)
        exps = logits_CV[block]
        local = _exponentiate(exps, x, exps, with_entropy=True)
        total = combine(local, group)
        if group is not None:
            exps *= ((local.maximum_C - total.maximum_C).exp() / total.sum_exp_C)[:, None]
        if tile_CV.dtype != logits_CV.dtype:
            tile_CV[block] = exps
        totals.append(total)
    total = join(totals)
    factor_C = torch.ones_like(total.sum_exp_C)
    return total, factor_C if group is not None else total.sum_exp_C.reciprocal()


def softmax_tile(logits_CV: Tensor, tile_CV: Tensor, total: RowStatistics, scale_C: Tensor) -> None:
    """Write the scaled softmax to the tile from known statistics."""
    factor_C1 = (scale_C / total.sum_exp_C)[:, None]
    for block in row_blocks(logits_CV):
        exps = logits_CV[block].sub_(total.maximum_C[block, None]).exp_()
        exps *= factor_C1[block]
        if tile_CV.dtype != logits_CV.dtype:
            tile_CV[block] = exps


def divergence(
    kind: Divergence, logits: tuple[Tensor, Tensor], tile_CV: Tensor | None, head: VocabularyHead
) -> Tensor:
    """Return each row's divergence, and write `slope - probability * sum(slope)` to the tile."""
    student_CV, teacher_CV = logits
    group = head.group
    values = []
    for block in row_blocks(student_CV, least_columns=head.weight_VD.shape[0]):
        student_BV = _log_softmax(student_CV[block], group)
        teacher_BV = _log_softmax(teacher_CV[block], group)
        probs_BV = student_BV.exp()
        value_B, slope_BV = _TERMS[kind.name](student_BV, teacher_BV, probs_BV, kind.beta)
        value_B, baseline_B = sum_ranks(torch.stack((value_B, slope_BV.sum(-1))), group)
        values.append(value_B)
        if tile_CV is not None:
            tile_BV = tile_CV[block]
            torch.addcmul(slope_BV, probs_BV, baseline_B[:, None], value=-1.0, out=tile_BV)
    return torch.cat(values)


def _forward_terms(
    student_BV: Tensor, teacher_BV: Tensor, _: Tensor, beta: float
) -> tuple[Tensor, Tensor]:
    probs_BV = teacher_BV.exp()
    return (teacher_BV.sub_(student_BV).mul_(probs_BV)).sum(-1), probs_BV.neg_()


def _reverse_terms(
    student_BV: Tensor, teacher_BV: Tensor, probs_BV: Tensor, beta: float
) -> tuple[Tensor, Tensor]:
    slope_BV = student_BV.sub_(teacher_BV).mul_(probs_BV)
    return slope_BV.sum(-1), slope_BV


def _jsd_terms(
    student_BV: Tensor, teacher_BV: Tensor, probs_BV: Tensor, beta: float
) -> tuple[Tensor, Tensor]:
    teacher_probs_BV = teacher_BV.exp()
    mixture_BV = torch.lerp(probs_BV, teacher_probs_BV, beta)
    # Keep the log finite, so that the terms are zero where both probabilities underflow.
    mixture_BV.clamp_(min=torch.finfo(mixture_BV.dtype).tiny).log_()
    slope_BV = student_BV.sub_(mixture_BV).mul_(probs_BV).mul_(1.0 - beta)
    teacher_kl_B = teacher_BV.sub_(mixture_BV).mul_(teacher_probs_BV).sum(-1)
    return slope_BV.sum(-1) + beta * teacher_kl_B, slope_BV


def _overlap_terms(
    student_BV: Tensor, teacher_BV: Tensor, probs_BV: Tensor, beta: float
) -> tuple[Tensor, Tensor]:
    common_BV = torch.minimum(probs_BV, teacher_BV.exp_())
    return common_BV.sum(-1), common_BV


_Terms = Callable[[Tensor, Tensor, Tensor, float], tuple[Tensor, Tensor]]
_TERMS: dict[str, _Terms] = {
    "forward_kl": _forward_terms,
    "reverse_kl": _reverse_terms,
    "jsd": _jsd_terms,
    "overlap": _overlap_terms,
}
"""`(log S, log T, S, beta) -> (this rank's partial value, S g)`. May overwrite log S and log T."""


def _log_softmax(logits_BV: Tensor, group: ProcessGroup | None) -> Tensor:
    if group is None:
        return torch.log_softmax(logits_BV, -1)
    total = combine(statistics(logits_BV, with_entropy=False), group)
    return total.logprobs(logits_BV)


class _Scratch:
    """Two reusable blocks of scratch memory."""

    def __init__(self, logits_CV: Tensor, blocks: list[slice]) -> None:
        self._pair = logits_CV.new_empty(2, blocks[0].stop, logits_CV.shape[1])

    def blocks(self, block: slice) -> tuple[Tensor, Tensor]:
        """Return both buffers, trimmed to the length of `block`."""
        x, exps = self._pair[:, : block.stop - block.start]
        return x, exps


def _exponentiate(
    logits_BV: Tensor, x_BV: Tensor, exps_BV: Tensor, *, with_entropy: bool
) -> RowStatistics:
    """Write exp(z - maximum) to `exps_BV`, which may alias the logits; return the statistics."""
    if logits_BV.shape[1] == 0:
        # This shard holds only padding. A finite maximum far below any logit avoids inf - inf when
        # the ranks' statistics are combined.
        zeros_B = logits_BV.new_zeros(logits_BV.shape[0])
        lowest = torch.finfo(logits_BV.dtype).min / 4
        return RowStatistics(maximum_C=zeros_B + lowest, sum_exp_C=zeros_B, sum_shifted_C=zeros_B)
    maximum_B = logits_BV.amax(-1)
    torch.sub(logits_BV, maximum_B[:, None], out=x_BV)
    torch.exp(x_BV, out=exps_BV)
    return RowStatistics(
        maximum_C=maximum_B,
        sum_exp_C=exps_BV.sum(-1),
        sum_shifted_C=x_BV.mul_(exps_BV).sum(-1) if with_entropy else None,
    )
