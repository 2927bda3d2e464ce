"""The lengths of a step's sequences. Responses are log-normal, cut off at the token limit."""

import math
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import NormalDist
from typing import Self

import numpy as np
import numpy.typing as npt

QUANTILES = 512
SPREADS = np.arange(1, 41) / 20
"""The values of `Lengths.spread` that observed lengths are matched with."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lengths:
    """Mean sequence lengths in a step, in tokens."""

    prompt: float
    response: float
    """The mean response length, after the cut."""
    longest: float
    """The token limit, at which responses are cut. It may be infinite."""
    answer: float = 0.0
    """The length of the reference answers, if the algorithm trains on them."""
    prefix: float = 0.0
    """The length of the prefix that all prompts share, such as a system prompt."""
    image: float = 0.0
    """The number of a prompt's tokens that stand for images."""
    spread: float = 0.8
    """The standard deviation of the logarithm of a response's length. The default is assumed."""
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

    @property
    def cut_fraction(self) -> float:
        """The fraction of the responses that reach the limit."""
        return float(np.mean(self.quantiles >= self.longest))

    def longest_of(self, count: int) -> float:
        """Return the expected length of the longest of `count` responses."""
        return _longest_of(self.response, self.longest, self.spread, count)

    def with_limit(self, limit: float) -> Self:
        """Return the lengths of the same model's responses under another token limit.

        A model does not see its limit, so the distribution stays and only the cut moves. If every
        response was cut, nothing shows how long they would get, and they keep their length.
        """
        uncut_Q = _uncut_quantiles(self.response, self.longest, self.spread)
        return replace(self, response=float(np.minimum(uncut_Q, limit).mean()), longest=limit)

    def with_responses(
        self, lengths_N: npt.ArrayLike, weights_N: npt.ArrayLike | None = None
    ) -> Self:
        """Return the lengths with the mean and variance of these responses, cut at the limit."""
        cut_N = np.minimum(np.asarray(lengths_N, dtype=float), self.longest)
        weights = None if weights_N is None else np.asarray(weights_N, dtype=float)
        mean = min(float(np.average(cut_N, weights=weights)), self.longest)
        variance = np.average((cut_N - mean) ** 2, weights=weights)
        spread = min(SPREADS, key=lambda one: abs(_variance(mean, self.longest, one) - variance))
        return replace(self, response=mean, spread=float(spread))


@lru_cache(maxsize=64)
def _variance(mean: float, longest: float, spread: float) -> float:
    return float(_quantiles(mean, longest, spread).var())


@lru_cache(maxsize=256)
def _longest_of(mean: float, longest: float, spread: float, count: int) -> float:
    at_most_Q = np.linspace(0, 1, QUANTILES + 1) ** count
    return float(np.diff(at_most_Q) @ _quantiles(mean, longest, spread))


@lru_cache(maxsize=64)
def _quantiles(mean: float, longest: float, spread: float) -> npt.NDArray[np.float64]:
    uncut_Q = _uncut_quantiles(mean, longest, spread)
    return uncut_Q if mean >= longest else np.minimum(uncut_Q, longest)


def _uncut_quantiles(mean: float, longest: float, spread: float) -> npt.NDArray[np.float64]:
    """Return the log-normal quantiles that have this mean once they are cut at `longest`."""
    if mean >= longest or not (mean and spread):
        return np.full(QUANTILES, float(mean))
    normal = NormalDist(sigma=spread)
    shape_Q = np.exp([normal.inv_cdf((index + 0.5) / QUANTILES) for index in range(QUANTILES)])
    if math.isinf(longest):
        return np.asarray(mean * shape_Q / shape_Q.mean())
    # The limit lowers the mean, so the median has to be found by bisection.
    low, high = 0.0, longest / shape_Q[0]
    while not math.isclose(low, high):
        median = (low + high) / 2
        if np.minimum(median * shape_Q, longest).mean() < mean:
            low = median
        else:
            high = median
    return np.asarray(high * shape_Q)
