"""The fused LM head: log-probs, statistics and gradients without materializing `[T, V]` logits."""

from megadistill.head.backend import Divergence
from megadistill.head.divergence import divergences, weighted_divergence
from megadistill.head.logprobs import logprobs
from megadistill.head.nll import weighted_nll
from megadistill.head.score import score
from megadistill.head.vocabulary import VocabularyHead

__all__ = [
    "Divergence",
    "VocabularyHead",
    "divergences",
    "logprobs",
    "score",
    "weighted_divergence",
    "weighted_nll",
]
