"""KL divergence restricted to the teacher's or the student's K most probable tokens.

Shape suffixes: W weighted rows, S rows with a divergence weight, D hidden size, K token IDs.
"""

from typing import Literal

import torch
from torch import Tensor

from megadistill.algorithms.losses.divergence_rows import (
    LOSS,
    NATS,
    ROWS,
    nonzero_weight_mask,
    nothing,
    sums_of,
)
from megadistill.algorithms.losses.head import VocabularyHead, logprobs
from megadistill.types import ABSENT_ID, ABSENT_LOGPROB, MicroBatch

# Probability mass inside the K tokens. Without a tail bucket, mass outside them is not penalized.
STUDENT_MASS = "divergence/student_mass_sum"
TEACHER_MASS = "divergence/teacher_mass_sum"


def top_k(
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    direction: Literal["forward", "reverse"] = "forward",
    tail: bool = False,
    temperature: float = 1.0,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `sum_t c_t T^2 KL(q~_t || p~_t)`, or its reverse, over each row's K tokens.

    q and p are the teacher and the student at temperature T, and q~ and p~ are renormalized over
    the K tokens. RAFT (arXiv:2606.00147) Eq. (8)-(10) uses the teacher's top K, Fu et al.
    (arXiv:2603.25562) reverse the direction, and Li et al. (arXiv:2604.13016) use the student's top
    K. With `tail` (SDPO, arXiv:2601.20802), all other tokens form one extra bucket and nothing is
    renormalized.

    The batch supplies the token IDs, the teacher's log-probs and the divergence weights c_t. An
    entry with `ABSENT_ID` is left out of the K tokens.
    """
    counting_W = nonzero_weight_mask(batch)
    if not counting_W.any():
        total = nothing(head, hidden_WD, batch)
        return total, dict.fromkeys((LOSS, NATS, STUDENT_MASS, TEACHER_MASS, ROWS), total.detach())
    assert batch.divergence_weights_W is not None
    assert batch.top_ids_WK is not None
    assert batch.top_logprobs_WK is not None
    teacher_SK = batch.top_logprobs_WK[counting_W]
    ids_SK = batch.top_ids_WK[counting_W]
    student_SK = logprobs(head, hidden_WD[counting_W], ids_SK.clamp(min=0), temperature=temperature)
    student_SK = student_SK.masked_fill(ids_SK == ABSENT_ID, ABSENT_LOGPROB)
    complete = _with_tail if tail else _renormalized
    left, right = complete(teacher_SK), complete(student_SK)
    if direction == "reverse":
        left, right = right, left
    kl_S = (left.exp() * (left - right)).sum(-1)
    weights_S = batch.divergence_weights_W[counting_W].to(kl_S.dtype)
    total = temperature**2 * (weights_S * kl_S).sum()
    values = {
        NATS: kl_S.detach(),
        STUDENT_MASS: student_SK.detach().exp().sum(-1),
        TEACHER_MASS: teacher_SK.exp().sum(-1),
        ROWS: torch.ones_like(kl_S),
    }
    return total, {LOSS: total.detach(), **sums_of(values, batch, counting_W)}


def _renormalized(logprobs_SK: Tensor) -> Tensor:
    return torch.log_softmax(logprobs_SK, -1)


def _with_tail(logprobs_SK: Tensor) -> Tensor:
    """Append log(1 - mass of the K tokens), clamped to stay finite when that mass rounds to 1."""
    inside_S1 = torch.logsumexp(logprobs_SK, -1, keepdim=True)
    inside_S1 = inside_S1.clamp(max=-torch.finfo(logprobs_SK.dtype).eps)
    return torch.cat((logprobs_SK, torch.log(-torch.expm1(inside_S1))), -1)
