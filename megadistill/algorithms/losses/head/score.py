"""Scoring without gradient: log-probs at given token IDs, entropy and top-K."""

from dataclasses import dataclass

import torch
from torch import Tensor

from megadistill.algorithms.losses.head.backend import backend_of
from megadistill.algorithms.losses.head.checks import check_hidden, check_ids, check_top_k
from megadistill.algorithms.losses.head.logits import compute_logits
from megadistill.algorithms.losses.head.projection import logits_buffer
from megadistill.algorithms.losses.head.rows import (
    RowStatistics,
    combine,
    gather_ranks,
    join,
    largest,
    pick,
    sum_ranks,
)
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadScores:
    """Per-row results of scoring. They are fp32, equal on every rank, and have no gradient."""

    logprobs_TK: Tensor
    """Log-probs at the requested token IDs."""
    entropy_T: Tensor | None
    """Entropy in nats, or None if it was not requested."""
    top_ids_TK: Tensor | None
    """The most probable IDs in descending order, with ties in any order."""
    top_logprobs_TK: Tensor | None


@torch.no_grad()
def score(
    head: VocabularyHead,
    hidden_TD: Tensor,
    ids_TK: Tensor,
    *,
    temperature: float = 1.0,
    top_k: int = 0,
    with_entropy: bool = False,
) -> HeadScores:
    """Compute `log_softmax(hidden @ weight.T / temperature)` at `ids_TK`, with entropy and top-K.

    This takes one matmul and one pass. Tensor-parallel ranks exchange 3 + K + 2 top_k numbers per
    row.
    """
    check_hidden(head, hidden_TD, temperature)
    check_ids(head, hidden_TD, ids_TK)
    check_top_k(head, top_k)
    sweep = sweep_statistics(
        head, hidden_TD, ids_TK, temperature=temperature, top_k=top_k, with_entropy=with_entropy
    )
    total = sweep.total
    top_ids_TK = top_logprobs_TK = None
    if sweep.top is not None:
        top_logits_TK, top_ids_TK = _merge_top(head, *sweep.top, top_k)
        top_logprobs_TK = total.logprobs(top_logits_TK)
    return HeadScores(
        logprobs_TK=total.logprobs(sweep.picked_TK),
        entropy_T=total.entropy if with_entropy else None,
        top_ids_TK=top_ids_TK,
        top_logprobs_TK=top_logprobs_TK,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Sweep:
    """A forward sweep's result: global statistics, logits at the IDs, and this rank's top-K."""

    total: RowStatistics
    picked_TK: Tensor
    top: tuple[Tensor, Tensor] | None
    """The values and global token IDs of this shard's largest min(K, shard size) logits."""


def sweep_statistics(
    head: VocabularyHead,
    hidden_TD: Tensor,
    ids_TK: Tensor,
    *,
    temperature: float,
    top_k: int = 0,
    with_entropy: bool = False,
) -> Sweep:
    """Run the forward sweep shared by scoring and two-pass log-probs, without argument checks."""
    hidden_TD = hidden_TD.detach()
    backend = backend_of(head)
    weight_VD = head.true_weight
    chunks = head.chunks(hidden_TD.shape[0])
    logits = logits_buffer(hidden_TD, chunks[0].stop, weight_VD.shape[0], head.compute_dtype)
    parts: list[RowStatistics] = []
    picked: list[Tensor] = []
    tops: list[tuple[Tensor, Tensor]] = []
    for rows in chunks:
        z_CV = logits[: rows.stop - rows.start]
        compute_logits(head, hidden_TD[rows], temperature, z_CV)
        picked.append(pick(head, z_CV, ids_TK[rows]))
        if top_k:
            values_CK, columns_CK = largest(z_CV, min(top_k, z_CV.shape[1]))
            tops.append((values_CK, columns_CK + head.offset))
        parts.append(backend.statistics(z_CV, with_entropy=with_entropy))
    return Sweep(
        total=combine(join(parts), head.group),
        picked_TK=sum_ranks(torch.cat(picked), head.group),
        top=(torch.cat([v for v, _ in tops]), torch.cat([i for _, i in tops])) if top_k else None,
    )


def _merge_top(
    head: VocabularyHead, values_TK: Tensor, ids_TK: Tensor, top_k: int
) -> tuple[Tensor, Tensor]:
    """Merge every rank's top-K into the exact global top-K."""
    if head.group is None:
        return values_TK, ids_TK
    # A rank may own fewer than K real rows, so pad with logits that are never selected.
    missing = top_k - values_TK.shape[1]
    values_TK = torch.nn.functional.pad(values_TK, (0, missing), value=-torch.inf)
    ids_TK = torch.nn.functional.pad(ids_TK, (0, missing), value=-1)
    all_values_TK = torch.cat(list(gather_ranks(values_TK, head.group)), -1)
    all_ids_TK = torch.cat(list(gather_ranks(ids_TK, head.group)), -1)
    top_TK, positions_TK = all_values_TK.topk(top_k, -1)
    return top_TK, all_ids_TK.gather(1, positions_TK)
