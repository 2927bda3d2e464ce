"""The lengths of a step's sequences. Responses are log-normal, cut off at the token limit."""

import math
from dataclasses import dataclass
from functools import lru_cache
from statistics import NormalDist

import numpy as np
import numpy.typing as npt

QUANTILES = 512


@dataclass(frozen=True, slots=True, kw_only=True)
class Lengths:
    """Mean sequence lengths in a step, in tokens."""

    prompt: float
    response: float
    longest: float
    """The maximum response length."""
    answer: float = 0.0
    """The length of the reference answers, if the algorithm trains on them."""
    prefix: float = 0.0
    """The length of the prefix that all prompts share, such as a system prompt."""
    spread: float = 0.8
    """The standard deviation of the logarithm of a response's length. This is an assumption."""
    longest_prompt: float = 0.0
    """The maximum prompt length, if it is known."""

    @property
    def longest_row(self) -> float:
        """The length of the longest sequence that a trainer must have memory for."""
        return max(self.prompt, self.longest_prompt) + self.longest

    @property
    def quantiles(self) -> npt.NDArray[np.float64]:
        """Equally likely response lengths, in ascending order."""
        return _quantiles(self.response, self.longest, self.spread)

    @property
    def variance(self) -> float:
        """The variance of the response length."""
        return _variance(self.response, self.longest, self.spread)

    def longest_of(self, count: int) -> float:
        """Return the expected length of the longest of `count` responses."""
        at_most_Q = np.linspace(0, 1, QUANTILES + 1) ** count
        return float(np.diff(at_most_Q) @ self.quantiles)


@lru_cache(maxsize=64)
def _variance(mean: float, longest: float, spread: float) -> float:
    return float(_quantiles(mean, longest, spread).var())


@lru_cache(maxsize=64)
def _quantiles(mean: float, longest: float, spread: float) -> npt.NDArray[np.float64]:
    if mean >= longest or not (mean and spread):
        return np.full(QUANTILES, float(mean))
    normal = NormalDist(sigma=spread)
    shape_Q = np.exp([normal.inv_cdf((index + 0.5) / QUANTILES) for index in range(QUANTILES)])
    # The limit lowers the mean, so the median has to be found by bisection.
    low, high = 0.0, longest / shape_Q[0]
    while not math.isclose(low, high):
        median = (low + high) / 2
        if np.minimum(median * shape_Q, longest).mean() < mean:
            low = median
        else:
            high = median
    return np.asarray(np.minimum(high * shape_Q, longest))
