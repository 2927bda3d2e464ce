"""Losses that add a divergence from a teacher to a loss on the sampled tokens.

Shape suffixes: W weighted rows, D hidden size.
"""

from dataclasses import replace

import torch
from torch import Tensor

from megadistill.algorithms.losses.divergence_rows import LOGPROBS, nonzero_weight_mask
from megadistill.algorithms.losses.head import VocabularyHead, score
from megadistill.algorithms.losses.protocol import Loss
from megadistill.algorithms.losses.sampled import Weigh, policy_gradient
from megadistill.algorithms.losses.top_k import top_k
from megadistill.types import MicroBatch


def policy_gradient_and(
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    divergence: Loss,
    weigh: Weigh | None = None,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute the policy gradient loss on every row, plus `divergence` on the rows that weight it.

    Entropy-aware OPD (arXiv:2603.07079) uses this to add a forward KL over the teacher's top 16
    tokens where the teacher is uncertain.
    """
    sampled_loss, sampled_sums = policy_gradient(head, hidden_WD, batch, weigh=weigh)
    divergence_loss, divergence_sums = divergence(head, hidden_WD, batch)
    return sampled_loss + divergence_loss, {**sampled_sums, **divergence_sums}


def answer_conditioned(
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    balance: float,
    temperature: float,
    tail_bucket: bool = False,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `L_SFT + lambda L_KL`, RAFT (arXiv:2606.00147) Eq. (10) and (12).

    Rows with a divergence weight are response tokens and enter L_KL; the others are answer tokens
    and enter L_SFT. `balance` is lambda, and the metrics `raft/sft` and `divergence/loss` do not
    depend on it. The metrics also hold the log-probs of the response tokens, with 0 for answer
    tokens.
    """
    loss = hidden_WD.new_zeros((), dtype=torch.float32)
    logprobs_W = torch.zeros_like(batch.weights_W)
    metrics = {LOGPROBS: logprobs_W}
    is_response_W = nonzero_weight_mask(batch)
    if not is_response_W.all():
        answers = replace(
            batch,
            targets_W=batch.targets_W[~is_response_W],
            weights_W=batch.weights_W[~is_response_W],
        )
        sft, sft_sums = policy_gradient(head, hidden_WD[~is_response_W], answers)
        loss = loss + sft
        metrics |= {"raft/sft": sft.detach(), **sft_sums}
    if is_response_W.any():
        kl, kl_sums = top_k(head, hidden_WD, batch, tail=tail_bucket, temperature=temperature)
        loss = loss + balance * kl
        metrics |= kl_sums
        scores = score(head, hidden_WD[is_response_W], batch.targets_W[is_response_W, None])
        logprobs_W[is_response_W] = scores.logprobs_TK[:, 0].to(logprobs_W)
    return loss, metrics
