"""Fits the token embeddings, which are also the LM head if the two are tied.

Least squares makes a token's row the mean of the teachers' rows, weighted by how often each teacher
reads that token. The tokens of a class label thus stay close to the specialist's rows, and those
that only the specialist has keep them.

Shape legend: M teachers, V vocabulary, S tokens that some teacher reads, H hidden size.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from megadistill.models.architectures.shapes import EMBEDDING
from megadistill.models.convert.merging import merge_tensor, weighted_mean
from megadistill.models.convert.model_set import ModelSet
from megadistill.recipes.fit.rows import Teacher, shared_lengths

PRIOR_COUNT = 0.25
"""The count that every token starts with, so that a token that nobody reads keeps the average."""
SOLVED_TOKENS = 4096
"""The rows that are solved at a time, which bounds the memory used by float64."""


def fit_embeddings(teachers: Sequence[Teacher], models: ModelSet, device: torch.device) -> Tensor:
    """Return the `[V, H]` embeddings, in the first model's dtype. `device` computes the mean."""
    mean = weighted_mean([teacher.weight for teacher in teachers])
    embeddings_VH = merge_tensor(models, EMBEDDING, mean, device)
    counts_MV = torch.stack([_counts(teacher, len(embeddings_VH)) for teacher in teachers])
    totals_M1 = counts_MV.sum(1, keepdim=True).clamp(min=1)
    seen_S = counts_MV.sum(0).nonzero()[:, 0]
    frequencies_MS = counts_MV[:, seen_S] / totals_M1 + PRIOR_COUNT / totals_M1.max()
    weights_MS = frequencies_MS * torch.tensor([[teacher.weight] for teacher in teachers])
    shares_MS = weights_MS / weights_MS.sum(0)
    tables = [models.read(index, EMBEDDING) for index in range(len(teachers))]
    for start in range(0, len(seen_S), SOLVED_TOKENS):
        some = slice(start, start + SOLVED_TOKENS)
        start_SH = embeddings_VH[seen_S[some]].double()
        change_SH = torch.zeros_like(start_SH)  # Equal models give exactly zero.
        for table_VH, shares_S in zip(tables, shares_MS[:, some], strict=True):
            change_SH += shares_S[:, None] * (table_VH[seen_S[some]].double() - start_SH)
        embeddings_VH[seen_S[some]] = (start_SH + change_SH).to(embeddings_VH.dtype)
    return embeddings_VH


def _counts(teacher: Teacher, vocab_size: int) -> Tensor:
    """Count each token in a teacher's rows. As in the other layers, a shared prefix counts once."""
    rows = sorted(row.for_teacher for row in teacher.rows)
    pairs = zip(rows, shared_lengths(rows), strict=True)
    token_ids = [token for row, shared in pairs for token in row.token_ids[shared:]]
    return torch.bincount(torch.tensor(token_ids, dtype=torch.long), minlength=vocab_size).double()
