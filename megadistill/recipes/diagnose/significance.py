"""Paired intervals and exact tests for a few dozen items, where a bootstrap is overconfident.

A difference is the model's score on an item minus the base model's, from -1 to 1.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import NormalDist, fmean, pvariance

import numpy as np
import numpy.typing as npt

ALPHA = 0.05
"""The largest probability of reporting any loss between two equally able models."""
STEPS = 100
"""The test rounds differences to multiples of 1 / STEPS, so that their sums can be counted."""


def paired_interval(differences: Sequence[float]) -> tuple[float, float]:
    """Compute a 95% interval of the mean difference.

    It is the normal interval after adding one won and one lost item, which for right-or-wrong
    scores is Bonett and Price's. It has a width even if the models agree on every item.
    """
    padded = [*differences, 1.0, -1.0]
    margin = NormalDist().inv_cdf(1 - ALPHA / 2) * math.sqrt(pvariance(padded) / len(padded))
    return max(fmean(padded) - margin, -1.0), min(fmean(padded) + margin, 1.0)


class SignFlipTest:
    """The exact one-sided permutation test of a loss. For binary scores, it is McNemar's.

    If the models are equally able, each difference is as likely to have the opposite sign.
    """

    def __init__(self, differences: Sequence[float]) -> None:
        steps = [step for one in differences if (step := round(one * STEPS))]
        unit = math.gcd(*steps) or 1
        # The distribution of the sum of the positive differences.
        probabilities: npt.NDArray[np.float64] = np.ones(1)
        for step in steps:
            zeros = np.zeros(abs(step) // unit)
            probabilities = (np.append(probabilities, zeros) + np.append(zeros, probabilities)) / 2
        self._attainable = np.minimum(probabilities.cumsum(), 1.0)
        self.p_value = float(self._attainable[sum(step for step in steps if step > 0) // unit])

    def chance_of(self, p_value: float) -> float:
        """Return the probability that equally able models give a p-value of at most this one."""
        return float(self._attainable[self._attainable <= p_value * (1 + 1e-9)].max(initial=0.0))


def adjusted_p_values(tests: Mapping[str, SignFlipTest]) -> dict[str, float]:
    """Adjust p-values for the family-wise error, by Holm's method for discrete tests.

    Holm multiplies a p-value by the number of remaining tests. This adds up their actual chances of
    reaching it, so an ability on which the models hardly differ takes no power from the others.
    """
    order = sorted(tests, key=lambda name: tests[name].p_value)
    adjusted = {}
    largest = 0.0
    for rank, name in enumerate(order):
        chance = sum(tests[other].chance_of(tests[name].p_value) for other in order[rank:])
        largest = adjusted[name] = max(largest, min(chance, 1.0))
    return adjusted
