"""`recover` ranks by the gain over the base model, or by agreement if its metric is in doubt."""

import json

import pytest
from scipy import stats

from megadistill.config import parse
from megadistill.config.matching import MatchConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.report import figures
from megadistill.recipes.pipeline.scores.metric_checks import no_gain_warning
from megadistill.recipes.recover.preview import describe_recovery
from megadistill.recipes.recover.ranking import RecoveryRanking
from tests.recipes.pipeline.findings import measured, validated, with_refusals
from tests.recipes.pipeline.simulation import on, returned_path

MEDQA = {"base": (0.79, 0.0), "specialist": (0.862, 0.3), "average-50": (0.82, 0.1)}
"""The two inputs have the scores of the CaMOPD paper."""


def candidate(kind, score, kl):
    return validated(kind, with_refusals(measured([score] * 1000, kl), 1))


def ranking(drop=0.03):
    inputs = {kind: candidate(kind, *MEDQA[kind]) for kind in ("base", "specialist")}
    return RecoveryRanking(**inputs, max_domain_drop=drop)


def test_the_last_trained_model_that_qualifies_is_preferred_to_a_better_fit():
    steps = [candidate("checkpoint", score, 0.06) for score in (0.862, 0.837, 0.5)]
    assert ranking().best([*steps, candidate("fit", 0.862, 0.01)]) is steps[1]


def test_a_copy_of_the_base_model_qualifies_only_without_any_limit():
    copy = candidate("fit", 0.79, 0.0)
    assert "at least 81.9%" in ranking(drop=0.05).rejection(copy)
    assert "25% of the gain" in ranking(drop=0.1).rejection(copy)
    assert ranking(drop=1).rejection(copy) is None


def test_the_share_of_the_gain_is_reported(simulate_recover):
    _, findings = simulate_recover({"method": "fit"}, results=MEDQA | {"fit": (0.82, 0.05)})
    assert "41.7% of the specialist's gain" in findings.verdict
    headlines = figures.recovery_headlines(figures.all_series(findings), "recovered")
    assert headlines["gain_kept"].figure.value == pytest.approx(0.03 / 0.072)


def test_agreement_decides_if_the_inputs_score_the_same(simulate_recover):
    results = {"base": (0.8, 0.0), "average-50": (0.8, 0.0), "fit": (0.8, 0.1)}
    agreements = {"base": 0.0, "average-50": 0.1, "fit": 0.95, "conversations": 0.3}
    _, findings = simulate_recover(results=results, agreements=agreements)
    assert "models/fit-" in returned_path(findings)
    assert "does not separate" in findings.verdict
    (average,) = (one for one in findings.candidates if one.kind == "average")
    assert "at least 90.0%" in average.rejection
    series = figures.all_series(findings)
    assert series["text_agreement"].metric.figures["recovered"].value == pytest.approx(0.95)
    assert figures.recovery_headlines(series, "recovered")["gain_kept"].figure.value is None


def test_a_blind_metric_is_named_before_any_work_and_in_the_verdict(
    simulate_recover, recover_settings, tmp_path, caplog
):
    rows = ({"prompt": f"rule {n}", "answer": f"keep v{n} > w{n}"} for n in range(300))
    (file := tmp_path / "rules.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    domain = {"source": {"kind": "file", "path": str(file)}, "metric": {"kind": "token_f1"}}
    settings = {"domain": domain, "probes": 0}
    logs = []
    _, findings = simulate_recover(
        settings,
        agreements={"fit": 0.95, "conversations": 0.3},
        on_stage=lambda _: logs.append(caplog.text),
    )
    tree = recover_settings | settings | on(1, 1) | {"output": str(tmp_path / "dry")}
    for text in (logs[0], findings.verdict, *describe_recovery(parse(RecoverConfig, tree))[-1:]):
        assert "comparison reversed score 100%" in text
    assert "models/fit-" in returned_path(findings)


@pytest.mark.parametrize(("won", "lost"), [(4, 0), (5, 0), (11, 4), (12, 4), (0, 9)])
def test_a_gain_counts_if_it_passes_mcnemars_test(won, lost):
    base = measured(won * [0] + lost * [1] + 80 * [1], 0.0)
    specialist = measured(won * [1] + lost * [0] + 80 * [1], 0.3)
    doubt = no_gain_warning(MatchConfig(kind="exact_match"), base, specialist)
    assert bool(doubt) == (stats.binomtest(won, won + lost, alternative="greater").pvalue > 0.05)
