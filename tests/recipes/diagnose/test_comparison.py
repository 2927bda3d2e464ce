"""The tests, intervals and verdicts of a diagnosis, against SciPy and simulations."""

import numpy as np
import pytest
from scipy import stats

from megadistill.evaluate.report.stats import holm
from megadistill.recipes.diagnose import table
from megadistill.recipes.diagnose.comparison import compare
from megadistill.recipes.diagnose.examples import clearest
from megadistill.recipes.diagnose.results import ProbeScores, ScoredAnswer
from megadistill.recipes.diagnose.significance import (
    SignFlipTest,
    adjusted_p_values,
    paired_interval,
)


def scores(values, floor=0.1, groups=None):
    answers = (
        ScoredAnswer(item=str(n), group=groups[n] if groups else "all", prompt="?", value=value)
        for n, value in enumerate(map(float, values))
    )
    return ProbeScores(title="T", floor=floor, answers=tuple(answers))


@pytest.mark.parametrize(("worse", "better"), [(5, 0), (9, 2), (3, 3), (0, 4), (70, 45)])
def test_binary_scores_get_the_one_sided_mcnemar_test(worse, better):
    expected = stats.binomtest(worse, worse + better, alternative="greater").pvalue
    assert SignFlipTest([-1] * worse + [1] * better + [0] * 7).p_value == pytest.approx(expected)


def test_partial_scores_get_the_exact_permutation_test():
    changes = [-1, -0.5, 0.25, -0.25, -0.75, 0, 0.5, -1, -0.25]
    exact = stats.permutation_test(
        [changes], np.sum, permutation_type="samples", alternative="less"
    )
    assert SignFlipTest(changes).p_value == pytest.approx(exact.pvalue)


def test_the_adjustment_is_holms_but_ignores_tests_that_cannot_be_significant():
    tests = {str(n): SignFlipTest([-1] * (12 - n) + [1] * n) for n in (3, 0, 2, 1)}
    expected = holm([test.p_value for test in tests.values()])
    adjusted = adjusted_p_values(tests | {"same": SignFlipTest([0] * 11 + [-1])})
    assert [adjusted[name] for name in tests] == pytest.approx(expected)


@pytest.mark.parametrize(("items", "redrawn"), [(24, 0.1), (24, 1.0), (240, 0.1)])
def test_equally_able_models_get_a_loss_in_at_most_one_run_in_twenty(items, redrawn):
    """Rounding changes the course of some answers, whose scores are then drawn again."""
    random = np.random.default_rng(0)
    accuracies = np.linspace(0.15, 0.85, 13)[:, None]
    runs = 500
    alarms = uncorrected = 0
    for _ in range(runs):
        first, second = random.random((2, 13, items)) < accuracies
        changes = (second.astype(int) - first) * (random.random((13, items)) < redrawn)
        tests = {str(n): SignFlipTest(row[row != 0].tolist()) for n, row in enumerate(changes)}
        alarms += min(adjusted_p_values(tests).values()) <= 0.05
        uncorrected += min(test.p_value for test in tests.values()) <= 0.05
    assert alarms <= 0.05 * runs
    assert items * redrawn < 24 or uncorrected > 0.15 * runs


@pytest.mark.parametrize(("worse", "better"), [(0.02, 0.02), (0.2, 0.05), (0.5, 0.1), (0.9, 0.001)])
def test_the_interval_covers_the_true_difference(worse, better):
    outcomes = [(w, b, 24 - w - b) for w in range(25) for b in range(25 - w)]
    lows, highs = np.array(
        [paired_interval([-1] * w + [1] * b + [0] * s) for w, b, s in outcomes]
    ).T
    chances = stats.multinomial.pmf(outcomes, 24, [worse, better, 1 - worse - better])
    assert chances[(lows <= better - worse) & (better - worse <= highs)].sum() >= 0.94


def test_only_a_narrow_interval_counts_as_kept():
    few = {"a": scores([1] * 24)}
    many = {"a": scores([1] * 240)}
    assert compare(few, few).abilities["a"].verdict == "no_significant_loss"
    # Bonett and Price's margin is 1.96 * sqrt(2) / 26.
    assert "24 items, the change may be as low as -11 points" in table.caveat(compare(few, few))
    assert compare(many, many).abilities["a"].verdict == "kept"
    assert table.caveat(compare(many, many)) == ""


def test_every_ability_that_both_answered_counts_in_the_correction():
    base = {"a": scores([1] * 24), "guessed": scores([1] * 12 + [0] * 12, floor=0.5)}
    model = {"a": scores([0] * 5 + [1] * 19), "guessed": scores([0] * 5 + [1] * 7 + [0] * 12)}
    assert compare(base, {"a": model["a"]}).lost == ["a"]
    results = compare(base, model).abilities
    assert table.row(results["a"]) == ("T", "100", "79", "-21", "-38 to -1", "possible loss")
    assert results["a"].p_value == 2 / 32
    assert table.row(results["guessed"]) == ("T", "50", "29", "-", "-", "not applicable")


def test_not_calling_tools_is_no_ability_of_a_model_that_never_calls_them():
    base = {"tool_calls": scores([0] * 24), "no_tool_calls": scores([1] * 24)}
    diagnosis = compare(base, dict.fromkeys(base, scores([0] * 24)))
    assert diagnosis.applicable == []
    assert "nothing could be tested" in table.headline(diagnosis)


def test_the_examples_are_the_largest_drops_of_different_templates():
    base = scores([1, 1, 1, 1, 0], groups="xxxyz")
    examples = clearest(base, scores([0.5, 0, 0, 0.5, 1]), 3)
    assert [example.before.item for example in examples] == ["1", "3", "2"]
