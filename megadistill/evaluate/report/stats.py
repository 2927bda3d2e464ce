"""Confidence intervals, significance tests and distances between distributions.

A system's results are an array of shape [S, I], for S training seeds and I items. Each entry is the
mean over that item's samples. Every aggregate is a weighted mean over items: the weights are all 1
for an accuracy, and unequal for a mean of category means or for Arena-Hard's repeated entries.

Shape legend: S seeds, I items, A arrays, B bootstrap draws, N vectors, D their dimensions.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import scipy  # It imports each submodule on first use, which takes seconds.

Array = npt.NDArray[np.float64]
DRAWS = 10_000
CHUNK = 1 << 22
"""Maximum number of random values to draw at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Interval:
    """An estimate with its confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MeanWithCI:
    """Mean of a quantity over repetitions of an experiment."""

    mean: float
    error: float | None
    """Half-width of the mean's confidence interval (Student's t), or None for a single value."""

    @property
    def text(self) -> str:
        return f"{self.mean:.4f}" + ("" if self.error is None else f" ± {self.error:.4f}")


def mean_with_ci(values: Sequence[float], confidence: float = 0.95) -> MeanWithCI:
    """Compute the mean and, given several values, its confidence interval."""
    count = len(values)
    if count == 1:
        return MeanWithCI(mean=values[0], error=None)
    quantile = float(scipy.stats.t.ppf((1 + confidence) / 2, count - 1))
    error = quantile * statistics.stdev(values) / count**0.5
    return MeanWithCI(mean=statistics.fmean(values), error=error)


def wilson(successes: int, trials: int, confidence: float = 0.95) -> Interval:
    """Compute the Wilson score interval of a proportion."""
    bounds = scipy.stats.binomtest(successes, trials).proportion_ci(confidence, method="wilson")
    return Interval(value=successes / trials, low=float(bounds.low), high=float(bounds.high))


def bootstrap_means(
    arrays: Sequence[Array], weights: Array, *, seed: int, draws: int = DRAWS, stretch: float = 1.0
) -> Array:
    """Compute the weighted means of `draws` bootstrap resamples of each [S, I] array.

    All arrays share the resampled items, but each resamples its own seeds. `weights` has shape [I],
    or one such row per array. Resampling S seeds underestimates their spread by sqrt((S - 1) / S),
    which is corrected. `stretch` widens the spread between seeds further.
    """
    weights_AI = np.broadcast_to(weights, (len(arrays), weights.shape[-1]))
    num_items = weights_AI.shape[1]
    random = np.random.default_rng(seed)
    means = np.empty((len(arrays), draws))
    step = max(1, CHUNK // num_items)
    for first in range(0, draws, step):
        count = min(step, draws - first)
        items_BI = random.integers(num_items, size=(count, num_items))
        for number, (values_SI, weights_I) in enumerate(zip(arrays, weights_AI, strict=True)):
            seeds_BS = random.integers(len(values_SI), size=(count, len(values_SI)))
            sums_SB = np.stack([row[items_BI].sum(1) for row in values_SI * weights_I])
            chosen_B = np.take_along_axis(sums_SB, seeds_BS.T, axis=0).mean(0)
            all_B = sums_SB.mean(0)
            others = max(len(values_SI) - 1, 1)
            spread_B = stretch * math.sqrt(len(values_SI) / others) * (chosen_B - all_B)
            means[number, first : first + count] = (all_B + spread_B) / weights_I[items_BI].sum(1)
    return means


def _drop_unweighted(weights: Array, *arrays_SI: Array) -> list[Array]:
    """Remove the items of weight 0, because a resample of only those would have no mean.

    Raises `ValueError` if no item is left.
    """
    counted = np.flatnonzero(np.atleast_2d(weights).any(0))
    if not len(counted):
        raise ValueError(f"all {weights.shape[-1]} items have a weight of 0")
    return [array[..., counted] for array in (weights, *arrays_SI)]


def bootstrap(
    values_SI: Array,
    weights_I: Array | None = None,
    *,
    seed: int = 0,
    confidence: float = 0.95,
    draws: int = DRAWS,
) -> Interval:
    """Compute a percentile bootstrap interval of the weighted mean.

    With few seeds it is at least as wide as Student's t interval. The interaction of seeds and
    items is counted for both, so the interval can be up to twice too wide if that is the only
    source of variance (Owen 2007, "The pigeonhole bootstrap").
    """
    weights_I = np.ones(values_SI.shape[1]) if weights_I is None else weights_I
    weights_I, values_SI = _drop_unweighted(weights_I, values_SI)
    tails = [(1 - confidence) / 2, (1 + confidence) / 2]
    stretch = 1.0
    if len(values_SI) > 1:
        stretch = float(
            scipy.stats.t.ppf(tails[1], len(values_SI) - 1) / scipy.stats.norm.ppf(tails[1])
        )
    (means,) = bootstrap_means([values_SI], weights_I, seed=seed, draws=draws, stretch=stretch)
    low, high = np.quantile(means, tails)
    value = np.average(values_SI.mean(0), weights=weights_I)
    return Interval(value=float(value), low=float(low), high=float(high))


def is_binary(values_SI: Array) -> bool:
    """Return whether the values are one model's right-or-wrong answers."""
    return len(values_SI) == 1 and bool(np.isin(values_SI, (0.0, 1.0)).all())


def interval(
    values_SI: Array, weights_I: Array, *, seed: int, confidence: float, shares: bool = True
) -> Interval:
    """Compute a Wilson interval for equally weighted binary results, or else a bootstrap interval.

    `shares` says that the values are proportions. Set it to false for quantities such as
    divergences, whose values are not limited to [0, 1]. Proportions that are all 0 or all 1 always
    get a Wilson interval.
    """
    weights_I, values_SI = _drop_unweighted(weights_I, values_SI)
    if shares and is_binary(values_SI) and bool((weights_I == weights_I[0]).all()):
        return wilson(int(values_SI.sum()), values_SI.shape[1], confidence)
    if shares and np.unique(values_SI).tolist() in ([0.0], [1.0]):
        # Every resample would be the same, so use Wilson's bound at Kish's effective sample size.
        trials = round(float(weights_I.sum() ** 2 / (weights_I**2).sum()))
        return wilson(trials * int(values_SI[0, 0]), trials, confidence)
    estimate = bootstrap(values_SI, weights_I, seed=seed, confidence=confidence)
    if not shares:
        return estimate
    return Interval(value=estimate.value, low=max(estimate.low, 0.0), high=min(estimate.high, 1.0))


def mcnemar(first_I: Array, second_I: Array) -> float:
    """Compute the exact two-sided p-value of McNemar's test for equal accuracy."""
    only_first = int(((first_I == 1) & (second_I == 0)).sum())
    only_second = int(((first_I == 0) & (second_I == 1)).sum())
    if only_first + only_second == 0:
        return 1.0
    return float(scipy.stats.binomtest(only_first, only_first + only_second, 0.5).pvalue)


def paired_bootstrap(
    first_SI: Array, second_SI: Array, weights: Array, *, seed: int = 0, draws: int = DRAWS
) -> float:
    """Compute the two-sided paired bootstrap p-value for a difference of weighted means.

    It is twice the smaller fraction of resampled differences on one side of zero, counting the
    sample itself. A few items or seeds can all fall on one side by chance, which no resample
    reveals, so the result is never below the sign test's minimum for this many items or Welch's
    p-value over the seeds. `weights` is as for `bootstrap_means`.
    """
    weights, first_SI, second_SI = _drop_unweighted(weights, first_SI, second_SI)
    random = np.random.default_rng(seed)
    item_seed = int(random.integers(1 << 62))
    if len(first_SI) == len(second_SI) == 1 and weights.ndim == 1:
        (differences,) = bootstrap_means(
            [first_SI - second_SI], weights, seed=item_seed, draws=draws
        )
    else:  # Both systems share the resampled items, but not the seeds.
        first, second = bootstrap_means([first_SI, second_SI], weights, seed=item_seed, draws=draws)
        differences = first - second
    below = (1 + int((differences <= 0).sum())) / (draws + 1)
    above = (1 + int((differences >= 0).sum())) / (draws + 1)
    floor = max(2.0 ** (1 - weights.shape[-1]), _welch(first_SI, second_SI, weights))
    return float(min(1.0, max(2 * min(below, above), floor)))


def paired_difference(first_I: Array, second_I: Array, weights_AI: Array) -> Interval:
    """Compute a 95% paired bootstrap interval of the first weighted mean minus the second."""
    first, second = paired_means([first_I[None], second_I[None]], weights_AI)
    return percentile_interval(first - second)


def paired_ratio(
    value_I: Array, full_I: Array, zero_I: Array, weights_AI: Array
) -> Interval | None:
    """Compute a 95% paired bootstrap interval of (value - zero) / (full - zero), of weighted means.

    Returns None unless the denominator is significantly different from zero, because the interval
    would then be unbounded.
    """
    value, full, zero = paired_means([value_I[None], full_I[None], zero_I[None]], weights_AI)
    sign = np.sign(full[0] - zero[0])
    denominators = sign * (full - zero)
    p_value = compare(full_I[None], zero_I[None], weights_AI[1:], seed=0)
    if p_value >= 0.05 or (denominators <= 0).mean() >= 0.024:
        return None
    # A denominator that crosses zero must make the ratio extreme instead of flipping its sign.
    return percentile_interval(sign * (value - zero) / np.maximum(denominators, 1e-12))


def paired_means(arrays: Sequence[Array], weights_AI: Array, *, seed: int = 0) -> Array:
    """Return a row for each [S, I] array: its weighted mean, then those of shared resamples.

    Only the items that have a weight in every array count.
    """
    counted_I = (weights_AI > 0).all(0)
    arrays = [values_SI[:, counted_I] for values_SI in arrays]
    weights_AI = weights_AI[:, counted_I]
    values_AI = np.stack([values_SI.mean(0) for values_SI in arrays])
    means_AB = bootstrap_means(arrays, weights_AI, seed=seed)
    return np.column_stack([np.average(values_AI, axis=1, weights=weights_AI), means_AB])


def percentile_interval(estimates: Array) -> Interval:
    """Summarize an estimate that is followed by its bootstrap replicates."""
    low, high = np.quantile(estimates[1:], (0.025, 0.975))
    return Interval(value=float(estimates[0]), low=float(low), high=float(high))


def _welch(first_SI: Array, second_SI: Array, weights: Array) -> float:
    """Compute Welch's t-test on the per-seed means, or return 0 if they do not vary.

    A system with one seed is assumed to have the same variance as the other.
    """
    weights_AI = np.broadcast_to(weights, (2, weights.shape[-1]))
    first, second = (
        np.average(values_SI, axis=1, weights=weights_I)
        for values_SI, weights_I in zip((first_SI, second_SI), weights_AI, strict=True)
    )
    spreads = [means.std(ddof=1) if len(means) > 1 else 0.0 for means in (first, second)]
    if not any(spreads):
        return 0.0
    sizes = (first.mean(), spreads[0], len(first)), (second.mean(), spreads[1], len(second))
    has_several = min(len(first), len(second)) > 1
    return float(
        scipy.stats.ttest_ind_from_stats(*sizes[0], *sizes[1], equal_var=not has_several).pvalue
    )


def detectable_difference(first_SI: Array, second_SI: Array) -> float:
    """Compute the minimum difference of means that a paired comparison detects with 80% power.

    This is t(0.975) + t(0.8) bootstrap standard errors, with the degrees of freedom of the seeds.
    With one seed per system, it ignores the variance between seeds. Returns NaN if there are too
    few items for the test to reach significance.
    """
    if 2.0 ** (1 - first_SI.shape[1]) > 0.05:
        return math.nan
    ones_I = np.ones(first_SI.shape[1])
    first, second = bootstrap_means([first_SI, second_SI], ones_I, seed=0)
    several = [values_SI for values_SI in (first_SI, second_SI) if len(values_SI) > 1]
    parts = [values_SI.mean(1).var(ddof=1) / len(values_SI) for values_SI in several]
    squares = sum(part**2 / (len(values) - 1) for part, values in zip(parts, several, strict=True))
    freedom = sum(parts) ** 2 / squares if squares else math.inf  # Welch-Satterthwaite
    return float(scipy.stats.t.ppf([0.975, 0.8], freedom).sum() * (first - second).std())


def compare(first_SI: Array, second_SI: Array, weights: Array, *, seed: int) -> float:
    """Compute McNemar's p-value for binary results, or else the paired bootstrap's."""
    if first_SI.shape[1] != second_SI.shape[1]:
        raise ValueError("the two systems have results for different items")
    weights, first_SI, second_SI = _drop_unweighted(weights, first_SI, second_SI)
    equal = bool((weights == weights.flat[0]).all())
    if equal and is_binary(first_SI) and is_binary(second_SI):
        return mcnemar(first_SI[0], second_SI[0])
    return paired_bootstrap(first_SI, second_SI, weights, seed=seed)


def holm(p_values: Sequence[float]) -> list[float]:
    """Adjust p-values by Holm's method.

    A NaN marks a test that could not be run. It stays NaN and does not count as a comparison.
    """
    adjusted = list(p_values)
    tested = [index for index, p in enumerate(p_values) if not math.isnan(p)]
    largest = 0.0
    for rank, index in enumerate(sorted(tested, key=p_values.__getitem__)):
        largest = max(largest, min(1.0, (len(tested) - rank) * p_values[index]))
        adjusted[index] = largest
    return adjusted


def compare_paired(old: Sequence[float], new: Sequence[float]) -> dict[str, float]:
    """Return paired means, and the 95% interval and p-value of their difference (paired t-test)."""
    means = {"before": statistics.fmean(old), "after": statistics.fmean(new)}
    difference = means["after"] - means["before"]
    if len(set(np.subtract(new, old))) == 1:  # Without any variance, there is no test.
        return means | {"difference": difference}
    test = scipy.stats.ttest_rel(new, old)
    low, high = map(float, test.confidence_interval())
    return means | {"difference": difference, "low": low, "high": high, "p": float(test.pvalue)}


def compare_distributions(old: Sequence[float], new: Sequence[float]) -> dict[str, float]:
    """Compute the Kolmogorov-Smirnov statistic, its p-value and the Wasserstein-1 distance."""
    result = scipy.stats.ks_2samp(old, new)
    return {
        "ks": float(result.statistic),
        "ks_p": float(result.pvalue),
        "wasserstein": float(scipy.stats.wasserstein_distance(old, new)),
    }


def agreement(x: Array, y: Array, bar: float) -> dict[str, float | int | None]:
    """Measure two judges' agreement: mean difference, correlation, and Cohen's kappa at `bar`."""
    above_x, above_y = x >= bar - 1e-9, y >= bar - 1e-9
    same = float((above_x == above_y).mean())
    chance = float(above_x.mean() * above_y.mean() + (1 - above_x.mean()) * (1 - above_y.mean()))
    varies = x.std() > 0 and y.std() > 0
    return {
        "candidates": len(x),
        "mean_absolute_difference": float(np.abs(x - y).mean()),
        "correlation": float(np.corrcoef(x, y)[0, 1]) if varies else None,
        "same_side_of_bar": same,
        "kappa": (same - chance) / (1 - chance) if chance < 1 else None,
    }


def median_distance(vectors_ND: Array) -> float:
    """Compute the median pairwise distance, which serves as the kernel bandwidth."""
    return float(np.median(scipy.spatial.distance.pdist(vectors_ND))) or 1.0


def mmd2(first_ND: Array, second_ND: Array, bandwidth: float) -> float:
    """Compute the unbiased squared MMD with the kernel exp(-||x - y||^2 / (2 bandwidth^2))."""

    def kernel(x: Array, y: Array) -> Array:
        values: Array = np.exp(
            -scipy.spatial.distance.cdist(x, y, "sqeuclidean") / (2 * bandwidth**2)
        )
        return values

    def within(x: Array) -> float:
        count = len(x)
        return float((kernel(x, x).sum() - count) / (count * (count - 1)))

    return within(first_ND) + within(second_ND) - 2 * float(kernel(first_ND, second_ND).mean())
