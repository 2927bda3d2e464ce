"""Measure how much FP8 scoring changes the gaps and the selection, compared with bf16."""

from collections.abc import Callable, Mapping, Sequence
from itertools import combinations

import numpy as np

from megadistill.algorithms.peers import ALONE, Replicas, Total, means, merge, quantile
from megadistill.algorithms.protocol import Selection
from megadistill.config.schema import ChecksConfig
from megadistill.types import FloatArray, Scored

PREFIX = "fp8/"
"""Prefix of the metrics. The metric `fp8/NAME` is limited by `checks.fp8_NAME`."""


def score_errors(
    fp8: Sequence[Scored],
    exact: Sequence[Scored],
    select: Callable[[Sequence[Scored]], Selection],
    indices: Sequence[int] | None = None,
    peers: Replicas = ALONE,
) -> dict[str, float]:
    """Compare the FP8 and bf16 scores of the same responses, given in the same order.

    Returns the errors of the gaps in nats, and the largest fraction of a branch's response pairs
    that `select` ranks in the opposite order. If the responses are sharded over `peers`, `indices`
    are the positions of this replica's.
    """
    errors = gap_errors([item.gap_R for item in fp8], [item.gap_R for item in exact], peers)
    numbered = enumerate(fp8) if indices is None else zip(indices, fp8, strict=True)
    branches = merge(peers, {index: item.branch for index, item in numbered})
    flips = rank_flips(list(branches.values()), select(fp8).scores, select(exact).scores)
    return errors | {f"{PREFIX}rank_flips": flips}


def has_gaps(scored: Sequence[Scored], peers: Replicas = ALONE) -> bool:
    """Return whether the teacher's scores differ from the student's in every branch."""
    local = {
        (one.branch, (one.teacher.logprobs_R != one.student.logprobs_R).any()) for one in scored
    }
    found = {pair for share in peers.gather(local) for pair in share}
    return all((branch, True) in found for branch, _ in found)


def gap_errors(
    fp8: Sequence[FloatArray], exact: Sequence[FloatArray], peers: Replicas = ALONE
) -> dict[str, float]:
    """Return the mean error of the token gaps and the 99th percentile of its magnitude."""
    empty_R = np.empty(0, np.float64)
    error_R = np.concatenate([empty_R, *fp8]) - np.concatenate([empty_R, *exact])
    return {
        **means(peers, {f"{PREFIX}mean_gap_error": Total.of(error_R)}),
        f"{PREFIX}p99_gap_error": quantile(peers, np.abs(error_R), 0.99),
    }


def rank_flips(
    branches: Sequence[str], fp8: Mapping[int, float], exact: Mapping[int, float]
) -> float:
    """Return the largest fraction of a branch's pairs whose order differs, or 0 without a pair."""
    flips: dict[str, list[bool]] = {}
    for i, j in combinations(range(len(branches)), 2):
        if branches[i] == branches[j]:
            flips.setdefault(branches[i], []).append((fp8[i] - fp8[j]) * (exact[i] - exact[j]) < 0)
    return max((float(np.mean(pairs)) for pairs in flips.values()), default=0.0)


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
