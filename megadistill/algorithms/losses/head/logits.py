"""A chunk's logits, including the soft cap, and the cap's part of the backward pass.

The backends overwrite the logits with their gradient, so the cap's slopes are kept in a buffer of
their own until then.
"""

import torch
from torch import Tensor

from megadistill.algorithms.losses.head.backend import backend_of
from megadistill.algorithms.losses.head.projection import project
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead


def slopes_buffer(head: VocabularyHead, logits_CV: Tensor) -> Tensor | None:
    """Allocate the slopes for a buffer of logits, or return None if the head has no soft cap."""
    return None if head.soft_cap is None else torch.empty_like(logits_CV)


def compute_logits(
    head: VocabularyHead,
    hidden_CD: Tensor,
    temperature: float,
    out_CV: Tensor,
    slopes: Tensor | None = None,
) -> Tensor:
    """Write the logits, divided by the temperature, to `out_CV`, and return it."""
    project(hidden_CD, head.true_weight, temperature, out_CV)
    if head.soft_cap is not None and head.num_true_rows:
        slopes_CV = None if slopes is None else slopes[: len(out_CV)]
        # c tanh(z / c) / T equals (c / T) tanh((z / T) / (c / T)).
        backend_of(head).cap(out_CV, head.soft_cap / temperature, slopes_CV)
    return out_CV


def through_cap(head: VocabularyHead, tile_CV: Tensor, slopes: Tensor | None) -> None:
    """Turn the gradient with respect to the capped logits into that of the uncapped ones."""
    if slopes is not None and head.num_true_rows:
        backend_of(head).scale_tile(tile_CV, slopes[: len(tile_CV)])
