"""Full-vocabulary divergences, computed from the teacher's hidden states instead of its logits.

Shape suffixes: W weighted rows, S the rows of one teacher, D hidden size.
"""

from typing import Literal

import torch
from torch import Tensor

from megadistill.algorithms.losses.divergence_rows import LOSS, NATS, ROWS, nothing, sums_of
from megadistill.algorithms.losses.fixed import reported
from megadistill.algorithms.losses.head import Divergence, VocabularyHead, weighted_divergence
from megadistill.algorithms.losses.head.nll import observed_statistics
from megadistill.types import MicroBatch

Kind = Literal["forward_kl", "reverse_kl", "jsd"]


def full_vocabulary(  # noqa: PLR0913 - the keywords are the settings of the loss
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    divergence: Kind,
    beta: float = 0.5,
    temperature: float = 1.0,
    sharpness: float = 1.0,
    reports: bool = False,
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `sum_t c_t T^2 D(q_t, p_t)` for the teacher q and the student p at temperature T.

    - `forward_kl` is KL(q || p), or soft-target distillation (Hinton et al., arXiv:1503.02531).
    - `reverse_kl` is KL(p || q), the exact per-token expectation that the policy gradient samples
      (MiniLLM, arXiv:2306.08543).
    - `jsd` is Eq. (1) of GKD (arXiv:2306.13649): beta KL(q || m) + (1 - beta) KL(p || m), with
      m = beta q + (1 - beta) p. That vanishes at beta = 0 and 1, which instead select the forward
      and the reverse KL.

    c_t holds the normalizer and, optionally, an importance weight. The factor T^2 keeps the
    gradient's scale independent of the temperature. `sharpness` multiplies the teacher's logits.

    With `reports`, the metrics include those of `with_logprobs` if this sweep computes all the
    logits that they need.
    """
    if not batch.teachers:
        total = nothing(head, hidden_WD, batch)
        return total, dict.fromkeys((LOSS, NATS, ROWS), total.detach())
    assert batch.divergence_weights_W is not None
    statistics = observe = None
    sizes = [len(teacher.rows_S) for teacher in batch.teachers.values()]
    if reports and temperature == 1 and sizes == [len(hidden_WD)]:
        statistics, observe = observed_statistics(head, hidden_WD, batch.targets_W)
    losses = []
    values = []
    for teacher in batch.teachers.values():
        assert teacher.weight_VD is not None
        loss, values_S = weighted_divergence(
            head,
            hidden_WD.index_select(0, teacher.rows_S),
            # No variable holds this, so an offloaded weight's copy is freed before the next one.
            head.for_teacher(teacher.weight_VD, teacher.soft_cap and sharpness * teacher.soft_cap),
            teacher.hidden_SD if sharpness == 1 else sharpness * teacher.hidden_SD,
            # Factors must go in the weights, because the head computes gradients during forward.
            temperature**2 * batch.divergence_weights_W[teacher.rows_S],
            _kind(divergence, beta),
            temperature=temperature,
            observe=observe,
        )
        losses.append(loss)
        values.append(values_S)
    total = torch.stack(losses).sum()
    nats_S = torch.cat(values)
    rows_S = torch.cat([teacher.rows_S for teacher in batch.teachers.values()])
    sums = sums_of({NATS: nats_S, ROWS: torch.ones_like(nats_S)}, batch, rows_S)
    if statistics is not None:
        sums |= reported(statistics, batch)
    return total, {LOSS: total.detach(), **sums}


def _kind(name: Kind, beta: float) -> Divergence:
    """Build the head's `Divergence`, mapping the JSD at beta = 0 and 1 to the two KLs."""
    limits: dict[float, Kind] = {0.0: "forward_kl", 1.0: "reverse_kl"}
    return Divergence(name=limits.get(beta, name) if name == "jsd" else name, beta=beta)
