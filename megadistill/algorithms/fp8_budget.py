"""The error budget of FP8 scores: what they do to gaps and selection, against those of the same weights in bf16."""

from collections.abc import Callable, Mapping, Sequence
from itertools import combinations

import numpy as np

from megadistill.algorithms.protocol import Selection
from megadistill.config.schema import ChecksConfig
from megadistill.types import FloatArray, Scored

PREFIX = "fp8/"
"""Of the metrics; behind it stands what follows `fp8_` in the name of the limit."""


def score_errors(
    fp8: Sequence[Scored], exact: Sequence[Scored], select: Callable[[Sequence[Scored]], Selection]
) -> dict[str, float]:
    """How far `fp8` is from `exact`, which are the same responses in the same order.

    Metrics with the names of the limits in `ChecksConfig`: errors of gaps in nats, and the share of a branch's
    pairs of responses that `select` scores in the other order.
    """
    errors = gap_errors([one.gap_R for one in fp8], [one.gap_R for one in exact])
    flips = rank_flips([one.branch for one in fp8], select(fp8).scores, select(exact).scores)
    return errors | {f"{PREFIX}rank_flips": flips}


def gap_errors(fp8: Sequence[FloatArray], exact: Sequence[FloatArray]) -> dict[str, float]:
    """Mean error of all tokens' gaps, and the 99th percentile of its size."""
    error_R = np.concatenate(fp8).astype(np.float64) - np.concatenate(exact)
    return {
        f"{PREFIX}mean_gap_error": float(error_R.mean()),
        f"{PREFIX}p99_gap_error": float(np.quantile(np.abs(error_R), 0.99)),
    }


def rank_flips(
    branches: Sequence[str], fp8: Mapping[int, float], exact: Mapping[int, float]
) -> float:
    """Share of the pairs within a branch that stand in the other order; 0 without any pair."""
    pairs = [(i, j) for i, j in combinations(range(len(branches)), 2) if branches[i] == branches[j]]
    flips = [(fp8[i] - fp8[j]) * (exact[i] - exact[j]) < 0 for i, j in pairs]
    return float(np.mean(flips)) if flips else 0.0


def over_budget(errors: Mapping[str, float], limits: ChecksConfig) -> list[str]:
    """What of these metrics is beyond its limit: the number found, and the setting that allows less."""
    problems = []
    for name, value in errors.items():
        if name.startswith(PREFIX):
            key = f"fp8_{name.removeprefix(PREFIX)}"
            allowed = getattr(limits, key)
            if not abs(value) <= allowed:  # NaN is beyond it, too
                problems.append(f"{name} is {value:.4f}, checks.{key} allows {allowed}")
    return problems
