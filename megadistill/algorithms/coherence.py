"""Do the gradients of a set of samples pull together? Diagnostics of CaMOPD section 4.4.

Shape legend: N samples, P parameters.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import combinations

import numpy as np
import numpy.typing as npt

Array = npt.NDArray[np.float32] | npt.NDArray[np.float64]


def coherence(gradients_NP: Array) -> float:
    """Coh(A) = |sum_i g_i| / sum_i |g_i|: 1 when all agree, 1/sqrt(N) when they are orthogonal.

    Zero gradients only: 0.
    """
    total = float(np.linalg.norm(gradients_NP, axis=1).sum())
    return float(np.linalg.norm(gradients_NP.sum(axis=0))) / total if total else 0.0


def coherence_gain(gradients_NP: Array, selected: Sequence[int]) -> float:
    """GCG in percent: how much more coherent the selected samples are than all of them.

    It grows with fewer samples alone: report `size_matched_gain` beside it.
    """
    full = coherence(gradients_NP)
    return 100 * (coherence(gradients_NP[list(selected)]) - full) / full


def size_matched_gain(
    gradients_NP: Array, selected: Sequence[int], *, num_subsets: int = 20, seed: int = 0
) -> float:
    """GCG against the mean coherence of random subsets of the same size, in percent."""
    generator = np.random.default_rng(seed)
    count = len(selected)
    subsets = (
        generator.choice(len(gradients_NP), size=count, replace=False) for _ in range(num_subsets)
    )
    expected = float(np.mean([coherence(gradients_NP[subset]) for subset in subsets]))
    return 100 * (coherence(gradients_NP[list(selected)]) - expected) / expected


def branch_coherence(gradients_NP: Array, selected: Sequence[int]) -> dict[str, float]:
    """Metrics of a branch's samples, all and selected; no gains where every gradient is 0."""
    found = {
        "samples": float(len(gradients_NP)),
        "coherence": coherence(gradients_NP),
        "selected_coherence": coherence(gradients_NP[list(selected)]),
        "selected_fraction": len(selected) / len(gradients_NP),
        "norm": float(np.linalg.norm(gradients_NP.mean(axis=0))),
    }
    if found["coherence"]:
        found["gain_percent"] = coherence_gain(gradients_NP, selected)
        found["size_matched_gain_percent"] = size_matched_gain(gradients_NP, selected)
    return found


def interference(first_P: Array, second_P: Array) -> tuple[float, float]:
    """Dot product and cosine of two branches' gradients at the same parameters (Fig. 1)."""
    dot = float(first_P @ second_P)
    norms = float(np.linalg.norm(first_P) * np.linalg.norm(second_P))
    return dot, dot / norms if norms else float("nan")


def dot_error(first_NP: Array, second_NP: Array) -> float:
    """Standard error of two branches' dot product, from two samples of each or more.

    Up to sqrt(2) too large where the samples' noise hides both means.
    """
    by_sample = first_NP @ second_NP.mean(axis=0), second_NP @ first_NP.mean(axis=0)
    return math.hypot(*(np.std(products, ddof=1) / len(products) ** 0.5 for products in by_sample))


def agreement(gradients: Mapping[str, Array]) -> dict[str, float]:
    """Dot product and cosine of every pair of branches, as metrics; no cosine where a gradient is 0."""
    found: dict[str, float] = {}
    for first, second in combinations(gradients, 2):
        dot, cosine = interference(gradients[first], gradients[second])
        found[f"probe/{first}_{second}_dot"] = dot
        if not np.isnan(cosine):
            found[f"probe/{first}_{second}_cosine"] = cosine
    return found
