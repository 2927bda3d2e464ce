"""The figures of a pipeline's report, against scipy's bootstrap."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from megadistill.recipes.pipeline.report import figures
from tests.recipes.pipeline.findings import on_test_rows, recovery, specialization, write_ifeval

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
    measured = [findings.tested[key].measurement for key in ("recovered", "base", "specialist")]
    nlls = [one.general_nll for one in measured]
    assert_agrees(series["general_kl"].metric.figures["recovered"], np.subtract, *nlls[:2])
    assert_agrees(headlines["general_kl_regained"].figure, regained, *nlls)
    followed = [rate > DIFFICULTY for rate in (0.3, 0.4, 0.1)]
    assert_agrees(headlines["ifeval_regained"].figure, regained, *followed)
    scores = [one.domain_scores for one in measured[::2]]
    assert_agrees(headlines["domain_kept"].figure, np.divide, *scores)
    scores.append(measured[1].domain_scores)
    assert_agrees(headlines["gain_kept"].figure, regained, *scores)
    wilson = stats.binomtest(int(sum(scores[0])), 120).proportion_ci(method="wilson")
    domain = series["domain"].metric.figures["recovered"]
    assert (domain.low, domain.high) == pytest.approx(tuple(wilson))
    ifeval = series["ifeval"].metric
    assert ifeval.title == "IF-Eval (partial, truncated)"
    assert ifeval.scope == "200 of 541 prompts, at most 256 tokens"
    assert "average" not in ifeval.figures


def test_raft_is_compared_with_sft_on_the_same_items(tmp_path):
    findings = specialization(tmp_path)
    headlines = figures.difference_headlines(figures.all_series(findings))
    nlls = [findings.tested[key].measurement.general_nll for key in ("raft", "sft")]
    assert_agrees(headlines["general_kl_difference"].figure, np.subtract, *nlls)
    assert "RAFT is significantly better" in headlines["general_kl_difference"].figure.note
    assert "not significant" in headlines["domain_difference"].figure.note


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
    diverged = replace(specialist.measurement, general_nll=(float("inf"),) * 40)
    tested = {**findings.tested, "specialist": replace(specialist, measurement=diverged)}
    series = figures.all_series(replace(findings, tested=tested))
    headlines = figures.recovery_headlines(series, "recovered")
    assert series["general_kl"].metric.figures["specialist"].value is None
    values = {name: one.figure.value for name, one in headlines.items()}
    assert values == {"gain_kept": None, "domain_kept": None}


@pytest.mark.parametrize(("full", "count"), [(8, 1), (14, 0)])
def test_a_specialized_model_with_clearly_shorter_answers_gets_a_warning(tmp_path, full, count):
    findings = specialization(tmp_path)
    tested = {}
    for key, one in findings.tested.items():
        answers = tuple(n < (15 if key == "base" else full) for n in range(16))
        tested[key] = replace(one, measurement=replace(one.measurement, general_full=answers))
    series = figures.all_series(replace(findings, tested=tested))
    assert len(list(figures.short_answers(series, "sft"))) == count
