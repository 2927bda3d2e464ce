"""Intervals and tests on random data, against scipy's and against what they are by definition."""

from itertools import combinations

import numpy as np
import pytest
from scipy import stats as scipy_stats

from megadistill.evaluate.report import stats as ours

CASES = range(12)


@pytest.mark.parametrize("case", CASES)
def test_the_interval_of_the_mean_matches_the_scipy_t_interval(case: int) -> None:
    values = np.random.default_rng(case).normal(3, 2, size=2 + case)
    found = ours.mean_with_ci(values.tolist())
    assert found.error is not None
    error = scipy_stats.sem(values)
    expected = scipy_stats.t.interval(0.95, len(values) - 1, loc=values.mean(), scale=error)
    assert (found.mean - found.error, found.mean + found.error) == pytest.approx(expected)


@pytest.mark.parametrize("case", CASES)
def test_the_wilson_interval_inverts_the_score_test(case: int) -> None:
    random = np.random.default_rng(case)
    trials = int(random.integers(5, 400))
    successes = int(random.integers(0, trials + 1))
    found = ours.wilson(successes, trials)
    for bound in (found.low, found.high):
        if 0 < bound < 1:
            score = (successes / trials - bound) / np.sqrt(bound * (1 - bound) / trials)
            assert 2 * scipy_stats.norm.sf(abs(score)) == pytest.approx(0.05)


@pytest.mark.parametrize("case", CASES)
def test_the_p_value_matches_the_welch_test_when_seeds_differ(case: int) -> None:
    random = np.random.default_rng(case)
    means = random.normal(0, 1, 3), random.normal(9, 2, 5)
    first_SI, second_SI = (np.repeat(own[:, None], 40, axis=1) for own in means)
    expected = scipy_stats.ttest_ind(*means, equal_var=False).pvalue
    found = ours.paired_bootstrap(first_SI, second_SI, np.ones(40), draws=9999)
    assert found == pytest.approx(max(expected, 2e-4))  # or the least that so many draws can say


@pytest.mark.parametrize("case", CASES)
def test_mcnemar_is_the_sign_test_of_the_differences(case: int) -> None:
    random = np.random.default_rng(case)
    first, second = (random.random((2, 60)) < [[0.7], [0.5]]).astype(float)
    changed = (first - second)[first != second]
    draws = np.array([-1.0, 1.0])
    expected = scipy_stats.binomtest(int((changed > 0).sum()), len(changed)).pvalue
    assert ours.mcnemar(first, second) == pytest.approx(expected)
    # By definition: how often coins fall as unevenly.
    totals = random.choice(draws, size=(20_000, len(changed))).sum(1)
    simulated = float((abs(totals) >= abs(changed.sum())).mean())
    assert ours.mcnemar(first, second) == pytest.approx(simulated, abs=0.02)


@pytest.mark.parametrize("case", CASES)
def test_holm_is_the_closure_of_bonferronis_test(case: int) -> None:
    """A hypothesis falls where Bonferroni rejects every set of hypotheses that has it."""
    p_values = (np.random.default_rng(case).random(6) ** 3).tolist()
    sets = [s for size in range(1, 7) for s in combinations(range(6), size)]
    level = {s: min(1.0, len(s) * min(p_values[i] for i in s)) for s in sets}
    expected = [max(p for s, p in level.items() if i in s) for i in range(6)]
    assert ours.holm(p_values) == pytest.approx(expected)


@pytest.mark.parametrize("case", CASES)
def test_the_paired_bootstrap_agrees_with_the_paired_t_test(case: int) -> None:
    random = np.random.default_rng(case)
    first = random.normal(size=(1, 150))
    second = first + random.normal(0.1 * random.random(), 0.5, size=(1, 150))
    found = ours.paired_bootstrap(first, second, np.ones(150))
    assert found == pytest.approx(scipy_stats.ttest_rel(first[0], second[0]).pvalue, abs=0.03)


@pytest.mark.parametrize("case", CASES)
def test_a_weighted_interval_matches_the_interval_of_repeated_items(case: int) -> None:
    random = np.random.default_rng(case)
    values = random.gamma(2.0, size=120)
    found = ours.bootstrap(values[None])
    theirs = scipy_stats.bootstrap(
        (values,), np.mean, n_resamples=4000, method="percentile", rng=random
    ).confidence_interval
    width = theirs.high - theirs.low
    assert (found.low, found.high) == pytest.approx((theirs.low, theirs.high), abs=0.05 * width)
    weights = random.integers(1, 4, size=120).astype(float)
    assert ours.bootstrap(values[None], weights).value == pytest.approx(
        np.repeat(values, weights.astype(int)).mean()
    )


@pytest.mark.parametrize("items", [50, 200])
def test_the_detectable_difference_has_80_percent_power(items: int) -> None:
    random = np.random.default_rng(items)
    first = random.normal(size=(1, items))
    noise = random.normal(0, 0.3, size=(1, items))
    found = ours.detectable_difference(first, first + noise)
    critical = scipy_stats.t.ppf(0.975, items - 1)
    shift = found / (noise.std(ddof=1) / np.sqrt(items))
    power = scipy_stats.nct.sf(critical, items - 1, shift)
    assert power == pytest.approx(0.8, abs=0.04)  # of t, not of the normal


def test_only_large_differences_are_detectable_with_few_seeds() -> None:
    """As often as Student's t of the seeds' means finds one of that size, which is what it must do."""
    random = np.random.default_rng(3)
    texts = random.normal(size=400)
    first, second = (texts + random.normal(0, 0.05, size=(3, 1)) for _ in range(2))
    found = ours.detectable_difference(first, second)
    spread = np.sqrt((first.mean(1).var(ddof=1) + second.mean(1).var(ddof=1)) / 3)
    variances = first.mean(1).var(ddof=1), second.mean(1).var(ddof=1)
    freedom = 2 * sum(variances) ** 2 / sum(variance**2 for variance in variances)
    power = scipy_stats.nct.sf(scipy_stats.t.ppf(0.975, freedom), freedom, found / spread)
    assert power == pytest.approx(0.8, abs=0.1)


def test_no_difference_is_detectable_with_five_items() -> None:
    first = np.random.default_rng(0).normal(size=(2, 6))
    for items, is_found in ((5, False), (6, True)):
        pair = first[:, :items], first[:, :items] + 100
        assert (ours.paired_bootstrap(*pair, np.ones(items)) < 0.05) == is_found
        assert np.isfinite(ours.detectable_difference(*pair)) == is_found
