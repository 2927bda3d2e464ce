"""Gradient coherence and interference, the diagnostics of CaMOPD section 4.4.

Shape suffixes: N samples, P parameters.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import combinations

import numpy as np
import numpy.typing as npt

Array = npt.NDArray[np.float32] | npt.NDArray[np.float64]


def coherence(gradients_NP: Array) -> float:
    """Compute Coh(A) = |sum_i g_i| / sum_i |g_i|.

    It is 1 for parallel gradients, about 1/sqrt(N) for orthogonal ones, and 0 if all are zero.
    """
    total = float(np.linalg.norm(gradients_NP, axis=1).sum())
    return float(np.linalg.norm(gradients_NP.sum(axis=0))) / total if total else 0.0


def coherence_gain(gradients_NP: Array, selected: Sequence[int]) -> float:
    """Compute the gradient coherence gain (GCG) of the selected samples over all, in percent.

    Any smaller subset tends to be more coherent, so report `size_matched_gain` alongside it.
    """
    full = coherence(gradients_NP)
    return 100 * (coherence(gradients_NP[list(selected)]) - full) / full


def size_matched_gain(
    gradients_NP: Array, selected: Sequence[int], *, num_subsets: int = 20, seed: int = 0
) -> float:
    """Compute the GCG over random subsets of the same size, in percent."""
    generator = np.random.default_rng(seed)
    count = len(selected)
    subsets = (
        generator.choice(len(gradients_NP), size=count, replace=False) for _ in range(num_subsets)
    )
    expected = float(np.mean([coherence(gradients_NP[subset]) for subset in subsets]))
    return 100 * (coherence(gradients_NP[list(selected)]) - expected) / expected


def branch_coherence(gradients_NP: Array, selected: Sequence[int]) -> dict[str, float]:
    """Compute one branch's coherence metrics. The gains are omitted if every gradient is zero."""
    metrics = {
        "samples": float(len(gradients_NP)),
        "coherence": coherence(gradients_NP),
        "selected_coherence": coherence(gradients_NP[list(selected)]),
        "selected_fraction": len(selected) / len(gradients_NP),
        "norm": float(np.linalg.norm(gradients_NP.mean(axis=0))),
    }
    if metrics["coherence"]:
        metrics["gain_percent"] = coherence_gain(gradients_NP, selected)
        metrics["size_matched_gain_percent"] = size_matched_gain(gradients_NP, selected)
    return metrics


def interference(first_P: Array, second_P: Array) -> tuple[float, float]:
    """Return the dot product and the cosine similarity of two branches' gradients (Fig. 1)."""
    dot = float(first_P @ second_P)
    norms = float(np.linalg.norm(first_P) * np.linalg.norm(second_P))
    return dot, dot / norms if norms else float("nan")


def dot_error(first_NP: Array, second_NP: Array) -> float:
    """Estimate the standard error of two branches' dot product. Each needs two or more samples.

    The estimate is up to sqrt(2) too large when sampling noise dominates both mean gradients.
    """
    by_sample = first_NP @ second_NP.mean(axis=0), second_NP @ first_NP.mean(axis=0)
    return math.hypot(*(np.std(products, ddof=1) / len(products) ** 0.5 for products in by_sample))


def agreement(gradients: Mapping[str, Array]) -> dict[str, float]:
    """Return the dot product of each pair of branches, and the cosine where it is defined."""
    metrics: dict[str, float] = {}
    for first, second in combinations(gradients, 2):
        dot, cosine = interference(gradients[first], gradients[second])
        metrics[f"probe/{first}_{second}_dot"] = dot
        if not np.isnan(cosine):
            metrics[f"probe/{first}_{second}_cosine"] = cosine
    return metrics
