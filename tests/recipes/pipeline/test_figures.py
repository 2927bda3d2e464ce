"""The figures of a pipeline's report, against scipy's bootstrap."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from megadistill.recipes.pipeline.report import figures
from tests.recipes.pipeline.findings import (
    general_kls,
    measured,
    on_test_rows,
    recovery,
    specialization,
    with_measurements,
    write_ifeval,
    write_kls,
)

DIFFICULTY = np.random.default_rng(1).random(200)


def assert_agrees(figure, statistic, *arrays):
    """Compare with scipy's paired percentile interval of a function of the arrays' means."""
    arrays = [np.asarray(array, dtype=float) for array in arrays]
    low, high = stats.bootstrap(
        arrays,
        lambda *samples, axis: statistic(*(sample.mean(axis) for sample in samples)),
        paired=True,
        method="percentile",
        n_resamples=5000,
        random_state=7,
    ).confidence_interval
    assert figure.value == pytest.approx(statistic(*(array.mean() for array in arrays)))
    assert (figure.low, figure.high) == pytest.approx((low, high), abs=0.06 * (high - low))
    assert figure.count == len(arrays[0])


def regained(model, base, specialist):
    return (model - specialist) / (base - specialist)


def with_ifeval(folder, truncated=0, **rates):
    followed = {model: rate > DIFFICULTY for model, rate in rates.items()}
    return recovery(folder, benchmarks=write_ifeval(folder, followed, truncated))


def test_the_intervals_of_a_recovery_agree_with_scipy(tmp_path):
    findings = with_ifeval(tmp_path, truncated=3, base=0.4, specialist=0.1, recovered=0.3)
    recovered = on_test_rows(tmp_path, "recovered", (0.6, 0.08))
    findings = replace(findings, tested={**findings.tested, "recovered": recovered})
    series = figures.all_series(findings)
    headlines = figures.recovery_headlines(series, "recovered")
    results = [findings.tested[key].measurement for key in ("recovered", "base", "specialist")]
    kls = map(general_kls, ("recovered", "base", "specialist"))
    assert_agrees(headlines["general_kl_regained"].figure, regained, *kls)
    followed = [rate > DIFFICULTY for rate in (0.3, 0.4, 0.1)]
    assert_agrees(headlines["ifeval_regained"].figure, regained, *followed)
    scores = [one.domain_scores for one in results[::2]]
    assert_agrees(headlines["domain_kept"].figure, np.divide, *scores)
    scores.append(results[1].domain_scores)
    assert_agrees(headlines["gain_kept"].figure, regained, *scores)
    wilson = stats.binomtest(int(sum(scores[0])), 120).proportion_ci(method="wilson")
    domain = series["domain"].metric.figures["recovered"]
    assert (domain.low, domain.high) == pytest.approx(tuple(wilson))
    ifeval = series["ifeval"].metric
    assert ifeval.title == "IF-Eval (partial, truncated)"
    assert ifeval.scope == "200 of 541 prompts, at most 256 tokens"
    assert "average" not in ifeval.figures


def test_the_fit_is_compared_with_sft_on_the_same_items(tmp_path):
    headlines = figures.difference_headlines(figures.all_series(specialization(tmp_path)))
    kl = headlines["fit_general_kl_difference"].figure
    assert_agrees(kl, np.subtract, general_kls("fit"), general_kls("sft"))
    assert "Fit is significantly better" in kl.note
    assert "not significant" in headlines["fit_domain_difference"].figure.note


def test_no_share_is_given_without_a_significant_loss(tmp_path):
    findings = with_ifeval(tmp_path, base=0.4, specialist=0.39, recovered=0.2)
    series = figures.all_series(findings)
    del series["general_kl"]
    figure = figures.recovery_headlines(series, "recovered")["ifeval_regained"].figure
    assert (figure.value, figure.low, figure.high) == (None, None, None)
    assert "not distinguishable" in figure.note
    (warning,) = figures.regressions(series, "recovered")
    assert "IF-Eval" in warning
    series["ifeval"].values["specialist"][:] = 1
    figure = figures.recovery_headlines(series, "recovered")["ifeval_regained"].figure
    assert figure.value is None
    assert "Nothing was lost" in figure.note


def test_no_share_is_given_of_a_domain_score_of_zero_or_an_infinite_kl(tmp_path):
    findings = recovery(tmp_path)
    specialist = on_test_rows(tmp_path, "specialist", (0.0, 0.9))
    write_kls(tmp_path, {"specialist": [float("inf")] * 40})
    series = figures.all_series(with_measurements(findings, specialist=specialist.measurement))
    headlines = figures.recovery_headlines(series, "recovered")
    assert series["general_kl"].metric.figures["specialist"].value is None
    values = {name: one.figure.value for name, one in headlines.items()}
    assert values == {"gain_kept": None, "domain_kept": None}


@pytest.mark.parametrize(("full", "count"), [(8, 1), (15, 0)])
def test_a_specialized_model_with_clearly_shorter_answers_gets_a_warning(tmp_path, full, count):
    findings = with_measurements(
        specialization(tmp_path, ("base", "sft")),
        base=measured([0] * 16),
        sft=measured([1] * 16, full=full / 16),
    )
    assert len(list(figures.short_answers(figures.all_series(findings), "sft"))) == count


@pytest.mark.parametrize(("right", "count"), [(2, 1), (12, 0)])
def test_a_gain_within_the_noise_gets_a_warning(tmp_path, right, count):
    findings = with_measurements(
        specialization(tmp_path, ("base", "sft")),
        base=measured([0] * 32),
        sft=measured([n < right for n in range(32)]),
    )
    domain = figures.all_series(findings)["domain"]
    assert len(list(figures.unconfirmed_gain(domain, "sft"))) == count
