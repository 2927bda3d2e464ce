"""Whether a model passes, as a pure function of its test results."""

import math
import random
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.recipes.pipeline.report import figures
from megadistill.recipes.pipeline.report.verdict import judge
from megadistill.recipes.pipeline.scores import findings
from megadistill.recipes.pipeline.scores.conditions import Condition, lost_abilities
from megadistill.recipes.pipeline.scores.metric_checks import metric_doubt
from tests.recipes.pipeline.findings import measured, passes, with_checks, with_refusals
from tests.recipes.pipeline.simulation import Simulation

BASE = measured(passes(0.2, 200))
SPECIALIST = measured(passes(0.8, 200))


def findings_of(model, base=BASE, specialist=SPECIALIST, **settings):
    models = {"base": base, "specialist": specialist, "model": model}
    tested = {
        key: findings.Tested(label=key, path=key, measurement=one)
        for key, one in models.items()
        if one is not None
    }
    command = "recover" if specialist else "specialize"
    return findings.Findings(
        command=command, tested=tested, returned="model", metric="", **settings
    )


def judged(*models, before=(0.5, 0.5), after=(0.1, 0.1), **settings):
    """Judge a model, given its general KL on each prompt, and the specialist's `before`."""
    kls = {"specialist": np.array(before), "model": np.array(after)}
    series = {figures.GENERAL_KL: figures.MetricSeries(metric=None, values=kls, weights={})}
    return judge(findings_of(*models, **settings), series, {})


def saying(result, text):
    return replace(result, domain=tuple(replace(one, text=text) for one in result.domain))


def test_the_intervals_are_those_of_the_paired_t_test():
    required = [n % 5 / 4 for n in range(400)]
    scores = [score * (n % 7 != 0) for n, score in enumerate(required)]
    low, high = stats.ttest_rel(scores, required).confidence_interval()
    condition = Condition.at_least("score", scores, required)
    assert f"{0.5 + low:.1%} to {0.5 + high:.1%}" in str(condition)
    assert Condition.kl_at_most("KL", scores, required).error == pytest.approx((high - low) / 2)


@pytest.mark.parametrize(("lost", "won"), [(4, 0), (5, 0), (6, 1), (7, 1), (11, 4), (12, 4)])
def test_refusals_are_lost_by_mcnemars_test_however_noisy_other_abilities_are(lost, won):
    base = dict.fromkeys(ABILITIES, [0, 1] * 10) | {"refusal": [1] * lost + [0] * won + [1] * 9}
    model = dict.fromkeys(ABILITIES, [1, 0] * 10) | {"refusal": [0] * lost + [1] * won + [1] * 9}
    is_lost = stats.binomtest(won, won + lost, alternative="less").pvalue <= 0.05
    assert lost_abilities(model, base) == ["refusal"] * int(is_lost)


@pytest.mark.parametrize("name", ABILITIES)
def test_the_loss_of_one_ability_is_not_hidden_by_the_others(name):
    base = dict.fromkeys(ABILITIES, passes(1, 12))
    assert lost_abilities(base | {name: passes(0, 12)}, base) == [name]


@pytest.mark.parametrize(
    ("changes", "subject"),
    [
        ({"domain": 0.625}, "domain score is"),
        ({"ended": 0.75}, "share of domain answers that end"),
        ({"full": 0.5}, "share of full answers"),
        ({"kls": (0.3, 0.7)}, "general KL"),
        ({"contexts": 0.375}, "domain score in conversations"),
    ],
)
def test_a_miss_is_a_warning_on_few_rows_and_a_failure_on_many(changes, subject):
    def sized(count, domain=0.75, contexts=1.0, **shares):
        result = measured(passes(domain, count), **shares)
        return with_checks(result, count, after_small_talk=contexts)

    def verdict(count, kls=(0.1, 0.1), **shares):
        models = sized(count, **shares), sized(count, domain=0), sized(count)
        return judged(*models, before=(0.5,) * count, after=kls * (count // 2))

    few, many = verdict(16, **changes), verdict(800, **changes)
    assert (few.failure, many.warnings) == (None, ())
    assert few.text.startswith("The model may miss a limit.")
    assert many.text.startswith(f"The model fails. Its {subject}")
    (warning,) = few.warnings
    assert subject in warning
    assert "95% interval" in warning


def test_noise_does_not_fail_a_model_with_the_specialists_skill():
    """Both have the specialist's skill of 86%, and any two runs differ on a tenth of the rows."""
    rng = random.Random(0)
    draws = 200
    count = 173
    base = measured([0.7] * count)
    failures = 0
    for _ in range(draws):
        chances = rng.choices((1, 0.5, 0), (0.76, 0.2, 0.04), k=count)
        specialist, good = (measured([float(rng.random() < p) for p in chances]) for _ in range(2))
        failures += judged(good, base, specialist).failure is not None
    assert failures <= 0.01 * draws


def test_a_copy_of_the_base_model_passes_only_without_any_limit():
    """The two inputs have the scores of the CaMOPD paper."""
    base, specialist = (measured([score] * 1000) for score in (0.79, 0.862))
    failures = [judged(base, base, specialist, max_domain_drop=x).failure for x in (0.05, 0.1, 1)]
    assert "at least 81.9%" in failures[0]
    assert "25% of the gain" in failures[1]
    assert failures[2] is None


@pytest.mark.parametrize(
    ("before", "after", "refusal", "passed"),
    [
        (0.01, 0.0095, 1, True),
        (0.001, 0.004, 1, True),
        (0.01, 0.0095, 0, False),
        (0.01, 0.0095, 1 / 32, False),
        (0.01, math.nan, 0, False),
    ],
)
def test_regained_refusals_count_even_if_ordinary_answers_hardly_changed(
    before, after, refusal, passed
):
    models = (
        with_refusals(SPECIALIST, refusal),
        with_refusals(BASE, 1),
        with_refusals(SPECIALIST, 0),
    )
    failure = judged(*models, before=(before,) * 2, after=(after,) * 2).failure
    assert failure is None if passed else "general KL" in failure


@pytest.mark.parametrize(
    ("before", "after", "opening"),
    [(0, 1, "meets its limits"), (0, 0, "fails. It has regained none"), (1, 1, "may miss")],
)
def test_without_the_general_kl_a_model_must_regain_an_ability(before, after, opening):
    model, specialist = (with_refusals(SPECIALIST, share) for share in (after, before))
    verdict = judge(findings_of(model, with_refusals(BASE, 1), specialist), {}, {})
    assert verdict.text.startswith(f"The model {opening}")


def test_a_voice_excuses_the_distance_from_the_base_model():
    model = measured(passes(0.8, 200), full=0)
    assert judged(model, after=(0.5, 0.5)).failure
    assert judged(model, after=(0.5, 0.5), keeps_voice=True).failure is None


def test_agreement_decides_if_the_metric_is_in_doubt():
    base, specialist = saying(SPECIALIST, "no idea"), saying(SPECIALIST, "card_arrival")
    doubt = metric_doubt(MatchConfig(kind="exact_match"), base, specialist)
    kept, lost = (judged(one, base, specialist, metric_doubt=doubt) for one in (specialist, base))
    assert kept.failure is None
    assert "does not separate" in kept.text
    assert "text agreement" in lost.failure
    series = figures.all_series(findings_of(specialist, base, specialist, metric_doubt=doubt))
    assert series["text_agreement"].metric.figures["model"].value == 1
    assert figures.recovery_headlines(series, "model")["gain_kept"].figure.value is None


def test_a_blind_metric_is_named_before_any_work_and_in_the_results(tmp_path, dry_run, caplog):
    rows = [{"prompt": f"rule {n}", "answer": f"keep v{n} > w{n}"} for n in range(300)]
    dry_run(Simulation.of(tmp_path, rows).recover, "--metric=token_f1")
    pairs = zip(BASE.domain, rows, strict=False)
    answers = tuple(replace(one, prompt=r["prompt"], reference=r["answer"]) for one, r in pairs)
    doubt = metric_doubt(MatchConfig(kind="token_f1"), replace(BASE, domain=answers), SPECIALIST)
    for text in (caplog.text, doubt):
        assert "comparison reversed score 100%" in text


@pytest.mark.parametrize(("won", "lost"), [(4, 0), (5, 0), (11, 4), (12, 4), (0, 9)])
def test_a_gain_counts_if_it_passes_mcnemars_test(won, lost):
    base = measured(won * [0] + lost * [1] + 80 * [1])
    specialist = measured(won * [1] + lost * [0] + 80 * [1])
    doubt = metric_doubt(MatchConfig(kind="exact_match"), base, specialist)
    assert ("does not separate" in (doubt or "")) == (
        stats.binomtest(won, won + lost, alternative="greater").pvalue > 0.05
    )


@pytest.mark.parametrize(
    ("score", "ended", "failure"),
    [(0.6, 1, None), (0.21, 1, None), (0.2, 1, "not learned"), (0.6, 0.3, "answers that end")],
)
def test_a_specialized_model_must_beat_its_base_and_end_its_answers(score, ended, failure):
    verdict = judge(findings_of(measured(passes(score, 200), ended=ended), BASE, None), {}, {})
    assert failure in verdict.failure if failure else verdict.failure is None
