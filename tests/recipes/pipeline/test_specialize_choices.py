"""The decisions of `specialize`, as pure functions."""

import math
from dataclasses import replace

import pytest
from scipy.stats import binomtest

from megadistill.config import ConfigError, SpecializeConfig, parse
from megadistill.config.matching import MatchConfig
from megadistill.recipes.pipeline.plain_runs import refining as specialize_refining
from megadistill.recipes.pipeline.plain_runs.refining import choose_rewriter
from megadistill.recipes.pipeline.plain_runs.settings import batch_and_steps, wanted_examples
from megadistill.recipes.pipeline.presets import specialization_preset
from megadistill.recipes.pipeline.sizing.learning_rates import default_rate
from megadistill.recipes.specialize.ranking import (
    SpecializationRanking,
    score_to_beat,
    verdict,
)
from tests.recipes.pipeline.findings import measured, passes, validated, with_refusals

F1 = MatchConfig(kind="token_f1")


def settings(**changes):
    domain = {"source": {"kind": "file", "path": "rows.jsonl"}}
    tree = {"base": "org/base", "output": "o", "domain": domain, "method": "raft"}
    return parse(SpecializeConfig, tree | changes)


def candidate(score, kl, ended=1.0, *, kind="raft", refusal=1, full=1.0):
    result = measured([score] * 400, kl, ended=ended, full=full)
    return validated(kind, with_refusals(result, refusal))


BASE = candidate(0.2, 0.0, ended=0.9, kind="base")
RANKING = SpecializationRanking(base=BASE)


def judged(model):
    return replace(model, rejection=RANKING.rejection(model))


def test_the_papers_data_and_model_get_the_papers_settings():
    assert batch_and_steps(wanted_examples(2000), 2000, 8) == (16, 375)
    assert default_rate(3_210_000_000) == 5e-6


def test_the_learning_rate_falls_with_the_models_size():
    rates = [default_rate(size) for size in (1e6, 135e6, 600e6, 1.7e9, 70e9)]
    assert rates[0] == rates[1] > rates[2] > rates[3] > rates[4] == 5e-6


@pytest.mark.parametrize(
    ("rows", "cap", "gpus", "expected"),
    [
        (16_000, 32_000, 8, (16, 1000)),  # one epoch
        (10**6, 32_000, 32, (32, 1000)),  # the cap, and an example for every GPU
        (9000, 400, 0, (8, 50)),
        (40, 400, 0, (4, 30)),  # three epochs
        (5, 400, 32, (5, 4)),
        (6001, 32_000, 0, (16, 376)),  # the last row too
    ],
)
def test_the_batch_and_the_steps_follow_from_the_rows(rows, cap, gpus, expected):
    assert batch_and_steps(min(cap, wanted_examples(rows)), rows, gpus) == expected


@pytest.mark.parametrize("mixed_use", [None, {}])
@pytest.mark.parametrize(
    ("changes", "plain", "start"),
    [
        ({"method": "auto"}, (), "given"),
        ({"method": "auto", "rewriter": "org/large"}, ("raft",), "given"),
        ({"method": "raft", "refine": False}, ("raft",), "given"),
        ({"method": "sft"}, ("sft",), "given"),
        ({"method": "fit"}, ("sft",), "fit"),
    ],
)
def test_only_auto_and_mixed_use_train_on_the_mixture(changes, plain, start, mixed_use):
    config = settings(**changes, mixed_use=mixed_use)
    preset = specialization_preset(config, choose_rewriter(config, F1, 3 * 10**9).path)
    assert (preset.plain, preset.start, preset.rewriter) == (plain, start, config.rewriter)
    assert len(preset.runs(config)) == (not plain or mixed_use is not None)


def test_only_a_large_base_model_rewrites_its_own_answers(monkeypatch):
    monkeypatch.setattr(specialize_refining, "resolve_model", lambda *_, **__: None)
    assert choose_rewriter(settings(), F1, 1_700_000_000).path == "org/base"
    assert choose_rewriter(settings(refine=False), F1, 1_700_000_000).path is None
    assert choose_rewriter(settings(rewriter="org/large"), F1, 135_000_000).path == "org/large"
    small = choose_rewriter(settings(), F1, 135_000_000)
    assert small.path is None
    assert "135M" in small.reason
    assert "--rewriter" in small.reason


@pytest.mark.parametrize("kind", ["exact_match", "numeric", "json_fields", "regex"])
def test_answers_that_are_compared_exactly_are_never_rewritten(kind):
    metric = MatchConfig(kind=kind, pattern="a" if kind == "regex" else None)
    rewriter = choose_rewriter(settings(rewriter="org/large"), metric, 3 * 10**9)
    assert rewriter.path is None
    assert "--rewriter" in rewriter.reason


def test_a_mixed_file_is_rewritten_only_on_request():
    metric = MatchConfig(kind="per_row", rules=["code", "token_f1"])
    assert choose_rewriter(settings(), metric, 3 * 10**9).path is None
    assert choose_rewriter(settings(rewriter="org/large"), metric, 3 * 10**9).path == "org/large"


def test_a_missing_encoder_skips_the_default_refinement_with_a_reason(monkeypatch, tmp_path):
    monkeypatch.setattr(specialize_refining, "DEFAULT_ENCODER", str(tmp_path / "encoder"))
    rewriter = choose_rewriter(settings(), F1, 3 * 10**9)
    assert rewriter.path is None
    assert str(tmp_path / "encoder") in rewriter.reason


def test_a_rewriter_contradicts_turning_refinement_off():
    with pytest.raises(ConfigError, match=r"rewriter.*org/large.*refine"):
        settings(rewriter="org/large", refine=False)


@pytest.mark.parametrize(
    ("raft", "sft", "returned"),
    [
        ((0.5, 0.1), (0.7, 0.6), "raft"),
        ((0.7, 0.6), (0.5, 0.5), "raft"),
        ((0.7, 0.1), (0.5, 0.6), "raft"),
        ((0.5, 0.6), (0.7, 0.0, 0.1), "raft"),
        ((0.5, 0.3), (0.5, 0.3), "sft"),
        ((0.4, 0.1), (0.7, 0.6), "sft"),
        ((0.24, 0.0), (0.7, 0.6), "sft"),
        ((0.9, 0.1, 0.6), (0.7, 0.6), "sft"),
        ((0.9, math.nan), (0.7, 0.6), "sft"),
        ((0.19, 0.0), (0.1, 0.6), None),
    ],
)
def test_raft_is_returned_unless_it_fails_or_sft_is_as_good_or_learns_far_more(raft, sft, returned):
    models = {"sft": judged(candidate(*sft, kind="sft")), "raft": judged(candidate(*raft))}
    assert RANKING.winner(models) == returned
    text = verdict({"base": BASE, **models}, returned)
    assert text.startswith(f"The {returned.upper()} model" if returned else "No model")
    for model in models.values():
        assert (model.rejection or f"{model.domain_score:.1%}") in text


@pytest.mark.parametrize(
    ("fit", "raft", "sft", "returned"),
    [
        ((0.79, 0.1), (0.55, 0.05), (0.8, 1.5), "fit"),
        ((0.79, 0.1), None, (0.8, 1.5), "fit"),
        ((0.6, 0.1), (0.8, 0.3), (0.8, 1.5), "raft"),  # The fit lost a third of the gain.
        ((0.8, 0.9), (0.75, 0.1), (0.8, 1.5), "raft"),
        ((0.9, math.nan), (0.6, 0.1), (0.8, 1.5), "raft"),
        ((0.4, 0.0), (0.4, 0.0), (0.8, 1.5), "sft"),
        ((0.8, 0.3), None, (0.8, 0.2), "sft"),
        ((0.8, 0.1, 0.2), None, (0.8, 1.5), "sft"),
        (None, (0.3, 0.1), None, "raft"),
        (None, (0.19, 0.1), None, None),
    ],
)
def test_the_better_of_the_fit_and_raft_is_returned_if_it_beats_sft(fit, raft, sft, returned):
    rows = {"fit": fit, "raft": raft, "sft": sft}
    models = {key: judged(candidate(*row)) for key, row in rows.items() if row is not None}
    assert RANKING.winner(models) == returned
    text = verdict({"base": BASE, **models}, returned)
    assert text.lower().startswith(f"the {returned} " if returned else "no model")
    for model in models.values():
        assert (model.rejection or f"{model.domain_score:.1%}") in text


def test_a_fit_that_answers_general_prompts_with_labels_loses_to_one_that_does_not():
    labels = candidate(0.8, 0.10, full=0.7)
    answers = candidate(0.79, 0.11)
    assert RANKING.best_balance([labels, answers], candidate(0.8, 1.5)) is answers


@pytest.mark.parametrize("method", ["fit", "sft"])
@pytest.mark.parametrize(("key", "value"), [("rewriter", "org/large"), ("max_tokens", 9)])
def test_the_settings_of_raft_contradict_a_method_without_it(method, key, value):
    with pytest.raises(ConfigError, match=rf"{key}.*{value}.*{method}"):
        settings(method=method, **{key: value})


def test_endings_count_only_if_the_references_fit_in_the_length_limit():
    endless = candidate(0.6, 0.1, ended=0.3)
    ranking = SpecializationRanking(base=candidate(0.2, 0.0, ended=0.0))
    assert ranking.rejection(endless)
    assert replace(ranking, checks_endings=False).rejection(endless) is None


@pytest.mark.parametrize("right", [0, 40])
def test_a_model_must_beat_the_upper_confidence_bound_of_the_base_models_score(right):
    expected = binomtest(right, 200, alternative="less").proportion_ci(0.95, "wilson").high
    assert score_to_beat([1.0] * right + [0.0] * (200 - right)) == pytest.approx(expected)


def test_the_best_checkpoint_qualifies_and_has_the_highest_score_then_the_lowest_kl():
    options = [judged(candidate(*row)) for row in [(0.9, 0, 0), (0.6, 0.4), (0.6, 0.3), (0.5, 0)]]
    assert SpecializationRanking(base=BASE).best(options) is options[2]


def test_a_model_that_refuses_beats_one_that_does_not_unless_it_learns_far_less():
    sft = candidate(0.8, 1.5, kind="sft", refusal=0)
    models = {"sft": sft, "fit": candidate(0.8, 0.05, refusal=0)}
    assert RANKING.winner(models | {"raft": candidate(0.6, 0.3)}) == "raft"
    assert RANKING.winner(models | {"raft": candidate(0.3, 0.3)}) == "fit"
    early = candidate(0.7, 0.5, kind="sft")
    assert RANKING.best([early, sft]) is early


def test_a_gain_within_the_noise_gets_a_warning_but_no_gain_on_any_row_is_rejected():
    base, model = (validated("sft", measured(passes(n / 32, 32), 0.1)) for n in (0, 2))
    ranking = SpecializationRanking(base=base)
    assert ranking.rejection(model) is None
    assert "6.2%" in ranking.assess(model).warnings[0]
    assert "0.0%" in ranking.rejection(base)
