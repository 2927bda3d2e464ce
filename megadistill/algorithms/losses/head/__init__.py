"""The fused LM head: log-probs, statistics and gradients without materializing `[T, V]` logits."""

from megadistill.algorithms.losses.head.backend import Divergence
from megadistill.algorithms.losses.head.divergence import divergences, weighted_divergence
from megadistill.algorithms.losses.head.logprobs import logprobs
from megadistill.algorithms.losses.head.nll import weighted_nll
from megadistill.algorithms.losses.head.score import score
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead

__all__ = [
    "Divergence",
    "VocabularyHead",
    "divergences",
    "logprobs",
    "score",
    "weighted_divergence",
    "weighted_nll",
]
