"""The error budget of FP8 scores, on worked examples."""

import numpy as np
import pytest

from megadistill.algorithms.fp8_budget import gap_errors, over_budget, rank_flips, score_errors
from megadistill.config.schema import ChecksConfig
from tests.helpers.tiny import decisions, float32, make_scored


def test_gap_errors_are_pooled_over_all_tokens() -> None:
    exact = [float32(np.zeros(150)), float32(np.ones(50))]
    fp8 = [float32(np.full(150, -0.5)), float32(np.ones(50))]
    fp8[1][:2] = 9  # one token in a hundred may be anything
    assert gap_errors(fp8, exact) == {
        "fp8/mean_gap_error": pytest.approx((150 * -0.5 + 2 * 8) / 200),
        "fp8/p99_gap_error": pytest.approx(0.5, abs=0.1),
    }


def test_rank_flips_are_counted_within_a_branch() -> None:
    branches = ["a", "a", "a", "b", "b"]
    exact = dict(enumerate([3.0, 2.0, 1.0, 5.0, 9.0]))
    assert rank_flips(branches, exact, exact) == 0
    # One of the three pairs of "a" is flipped, which the correct pair of "b" must not dilute.
    assert rank_flips(branches, dict(enumerate([2.0, 3.0, 1.0, 0.0, 0.5])), exact) == 1 / 3
    assert rank_flips(["a", "b"], {0: 1.0, 1: 2.0}, {0: 2.0, 1: 1.0}) == 0


def test_rank_flips_use_the_scores_of_the_algorithm() -> None:
    """The preserving branch counts what the teacher prefers alone."""
    exact = [make_scored([0, 0], gap, branch="domain") for gap in ([-9.0, 0.1], [0.2, 0.0])]
    fp8 = [make_scored([0, 0], gap, branch="domain") for gap in ([-9.0, 0.3], [0.2, 0.0])]
    found = score_errors(fp8, exact, decisions().select)
    assert found["fp8/rank_flips"] == 1
    assert found["fp8/mean_gap_error"] == pytest.approx(0.05)


def test_an_exceeded_budget_reports_the_metric_and_the_config_key() -> None:
    errors = {"time/fp8": 99.0, "fp8/mean_gap_error": -0.05, "fp8/rank_flips": 0.1}
    limits = ChecksConfig(fp8_mean_gap_error=0.04, fp8_rank_flips=0.1)
    assert over_budget(errors, limits) == [
        "fp8/mean_gap_error is -0.0500, checks.fp8_mean_gap_error allows 0.04"
    ]
    assert over_budget({"fp8/p99_gap_error": float("nan")}, limits)
