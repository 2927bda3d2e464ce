"""Paired comparisons of models on a study's benchmarks, with 95% intervals.

Shape suffixes: S is the number of seeds, I the number of items, and B an estimate followed by its
bootstrap replicates. Items are resampled jointly for all models, and seeds separately.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from megadistill.evaluate.report import stats
from megadistill.evaluate.report.stats import Array, Interval, percentile_interval
from megadistill.evaluate.study.scores import BenchmarkScores


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The scores of a model, or of one method's seeds, on one benchmark."""

    values_SI: Array
    weights_I: Array

    @classmethod
    def of(cls, seeds: Sequence[BenchmarkScores]) -> Self:
        """Stack the seeds. An item counts only if every seed has a score for it."""
        weights_SI = np.array([one.weights or [1.0] * len(one.values) for one in seeds])
        weights_I = np.where((weights_SI > 0).all(0), weights_SI.mean(0), 0.0)
        return cls(values_SI=np.array([one.values for one in seeds]), weights_I=weights_I)

    def interval(self, *, is_share: bool) -> Interval:
        """Estimate the mean over seeds and items."""
        return stats.interval(
            self.values_SI, self.weights_I, seed=0, confidence=0.95, shares=is_share
        )


def resampled_means(samples: Sequence[Sample], seed: int = 0) -> Array:
    """Return each sample's mean and its bootstrap replicates, on the items that all have."""
    weights_AI = np.stack([sample.weights_I for sample in samples])
    return stats.paired_means([sample.values_SI for sample in samples], weights_AI, seed=seed)


def difference(first: Sample, second: Sample) -> Interval:
    """Estimate the first mean minus the second."""
    first_B, second_B = resampled_means([first, second])
    return percentile_interval(first_B - second_B)


def p_value(first: Sample, second: Sample) -> float:
    """Test whether two samples' means differ."""
    weights_AI = np.stack([first.weights_I, second.weights_I])
    return stats.compare(first.values_SI, second.values_SI, weights_AI, seed=0)


def share(sample: Sample, *, zero: Sample, full: Sample) -> Interval | None:
    """Estimate (sample - zero) / (full - zero).

    Returns None unless `full` is significantly above `zero`, because there is then no gap to close.
    """
    sample_B, zero_B, full_B = resampled_means([sample, zero, full])
    gaps_B = full_B - zero_B
    if np.quantile(gaps_B, 0.025) <= 0:
        return None
    return percentile_interval((sample_B - zero_B) / np.maximum(gaps_B, np.finfo(float).eps))


def lead_at_equal_domain_score(
    model: tuple[Sample, Sample], curve: Sequence[tuple[Sample, Sample]]
) -> tuple[Interval, Interval] | None:
    """Compare a model with another run at the point where that run first had its domain score.

    The model and each point of the other run's `curve` are a general and a domain sample. The curve
    is interpolated linearly. Returns its general score at that point and the model's lead over it,
    or None if the curve does not cross the model's domain score.
    """
    generals, domains = zip(model, *curve, strict=True)
    general_B, *general_curve = resampled_means(generals)
    domain_B, *domain_curve = resampled_means(domains, seed=1)
    general_BP = np.column_stack(general_curve)
    domain_BP = np.column_stack(domain_curve)
    if not domain_BP[0, 0] <= domain_B[0] <= domain_BP[0].max():
        return None
    equal_B = np.array(list(map(_first_crossing, domain_B, domain_BP, general_BP, strict=True)))
    return percentile_interval(equal_B), percentile_interval(general_B - equal_B)


def _first_crossing(level: float, xs: Array, ys: Array) -> float:
    """Interpolate y where x first reaches `level`, or else return y at the largest x."""
    end = int(np.argmax(xs >= min(level, xs.max())))
    start = max(end - 1, 0)
    return float(np.interp(level, xs[[start, end]], ys[[start, end]]))
