"""Measure how much FP8 scoring changes the gaps and the selection, compared with bf16."""

from collections.abc import Callable, Mapping, Sequence
from itertools import combinations

import numpy as np

from megadistill.algorithms.protocol import Selection
from megadistill.config.schema import ChecksConfig
from megadistill.types import FloatArray, Scored

PREFIX = "fp8/"
"""Prefix of the metrics. The metric `fp8/NAME` is limited by `checks.fp8_NAME`."""


def score_errors(
    fp8: Sequence[Scored], exact: Sequence[Scored], select: Callable[[Sequence[Scored]], Selection]
) -> dict[str, float]:
    """Compare the FP8 and bf16 scores of the same responses, given in the same order.

    Returns the errors of the gaps in nats, and the fraction of pairs of responses within a branch
    that `select` ranks in the opposite order.
    """
    errors = gap_errors([item.gap_R for item in fp8], [item.gap_R for item in exact])
    flips = rank_flips([item.branch for item in fp8], select(fp8).scores, select(exact).scores)
    return errors | {f"{PREFIX}rank_flips": flips}


def gap_errors(fp8: Sequence[FloatArray], exact: Sequence[FloatArray]) -> dict[str, float]:
    """Return the mean error of the token gaps and the 99th percentile of its magnitude."""
    error_R = np.concatenate(fp8).astype(np.float64) - np.concatenate(exact)
    return {
        f"{PREFIX}mean_gap_error": float(error_R.mean()),
        f"{PREFIX}p99_gap_error": float(np.quantile(np.abs(error_R), 0.99)),
    }


def rank_flips(
    branches: Sequence[str], fp8: Mapping[int, float], exact: Mapping[int, float]
) -> float:
    """Return the fraction of pairs within a branch whose order differs, or 0 without any pair."""
    pairs = [(i, j) for i, j in combinations(range(len(branches)), 2) if branches[i] == branches[j]]
    flips = [(fp8[i] - fp8[j]) * (exact[i] - exact[j]) < 0 for i, j in pairs]
    return float(np.mean(flips)) if flips else 0.0


def over_budget(errors: Mapping[str, float], limits: ChecksConfig) -> list[str]:
    """Describe each metric that exceeds its limit, with its value and the limit's config key."""
    problems = []
    for name, value in errors.items():
        if name.startswith(PREFIX):
            key = f"fp8_{name.removeprefix(PREFIX)}"
            allowed = getattr(limits, key)
            if not abs(value) <= allowed:  # NaN also exceeds the limit.
                problems.append(f"{name} is {value:.4f}, checks.{key} allows {allowed}")
    return problems
