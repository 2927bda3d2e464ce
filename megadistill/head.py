"""The public path of the fused LM head, which is in `algorithms/losses/head`."""

from megadistill.algorithms.losses.head import (
    Divergence,
    VocabularyHead,
    divergences,
    logprobs,
    score,
    weighted_divergence,
    weighted_nll,
)

__all__ = [
    "Divergence",
    "VocabularyHead",
    "divergences",
    "logprobs",
    "score",
    "weighted_divergence",
    "weighted_nll",
]
