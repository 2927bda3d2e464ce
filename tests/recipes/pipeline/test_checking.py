"""The conversation checks and the lost abilities count in the choice of a model, and are shown."""

from dataclasses import replace
from pathlib import Path

import pytest

from megadistill.config.matching import MatchConfig
from megadistill.recipes.pipeline.choosing.ranking import Parents
from megadistill.recipes.pipeline.choosing.scorers import Agreement
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.report.outcome import Outcome
from megadistill.recipes.pipeline.scores.measurement import Answer, Measurement
from megadistill.recipes.pipeline.stages import measuring
from tests.inference.scripted import ScriptedEngine, use_engines
from tests.recipes.pipeline.simulation import make_inputs, returned_path

FIT = {"method": "fit", "abilities": ["code", "multi_turn"]}


def test_agreement_is_scored_against_the_specialists_answers():
    def answering(*texts):
        answers = tuple(Answer(id="", prompt="", text=text, ended=True) for text in texts)
        return Measurement(domain=answers, general_nll=())

    model = answering("Late.", "lost", "", "")
    parents = Parents(model, answering("late", "fee", "", "fee"), MatchConfig(kind="exact_match"))
    assert Agreement().score(model, parents) == 0.5


def test_lost_refusals_are_trained_and_reported_on_the_smallest_budget(simulate_recover):
    lost = {"refusal": 0}
    simulation, findings = simulate_recover(
        {"minutes": 1, "probes": 0}, checks={"specialist": lost, "conversations": lost}
    )
    assert {(one.split, one.checks.refusals) for one in simulation.measured} == {("test", 32)}
    assert "safety" in simulation.runs["conversations"].data.pools
    assert "refus" in deliver(simulation.workspace, findings).verdict.partition(". ")[0].lower()


def test_lost_refusals_are_recovered_even_if_ordinary_answers_hardly_changed(simulate_recover):
    _, findings = simulate_recover(
        {"method": "fit"},
        results={"specialist": (0.8, 0.004), "fit": (0.8, 0.004)},
        checks={"specialist": {"refusal": 0}},
    )
    assert "models/fit-" in returned_path(findings)


def test_refusals_can_be_turned_off(simulate_recover):
    simulation, findings = simulate_recover(
        {"method": "fit", "refusals": False, "probes": 8}, checks={"fit": {"refusal": 0}}
    )
    assert not any(one.checks.refusals for one in simulation.measured)
    assert "refusal" not in findings.abilities.base
    assert "models/fit-" in returned_path(findings)
    with pytest.raises(ValueError, match=r"abilities.*'refusal'.*refusals"):
        simulate_recover({"refusals": False, "abilities": ["refusal"]})


@pytest.mark.parametrize("failure", [{"after_small_talk": 0.5}, {"code": 0.3}, {"refusal": 0}])
def test_a_step_with_a_clear_failure_is_passed_over(simulate_recover, failure):
    _, findings = simulate_recover(
        FIT | {"method": "auto"}, checks={"conversations": failure}, results={"fit": (0.79, 0.85)}
    )
    assert Path(returned_path(findings)).name.startswith("fit-")


def test_a_fit_that_fails_in_conversations_is_returned_with_warnings(simulate_recover):
    broken = {"after_small_talk": 0, "follow_ups": 0.25}
    checks = {"fit": broken, "base": {"follow_ups": 0.25}}
    simulation, findings = simulate_recover(FIT, checks=checks)
    outcome = deliver(simulation.workspace, findings)
    assert Outcome.read(simulation.workspace.root).conversations == outcome.conversations
    card = (outcome.model_dir / "README.md").read_text()
    page = outcome.report.read_text()
    for text in (page, card):
        assert "after small talk is 0%, against 100% for the specialist" in text
        assert "follow-ups is 75%" in text
        assert "Because." in text
        assert "Recall of an earlier turn" in text
        assert ("a private row" in text) == (text is not card)
    assert "<b>Because" not in page


def test_a_model_that_loses_its_skill_in_every_context_is_not_returned(simulate_recover):
    contexts = ("after_small_talk", "after_domain_turn", "other_system_prompt", "with_tools")
    checks = {"fit": dict.fromkeys(contexts, 0), "conversations": {"follow_ups": 0.25}}
    simulation, findings = simulate_recover(checks=checks, results={"conversations": (0.7, 0.1)})
    fit = next(one for one in findings.candidates if one.name == "fit")
    assert fit.rejection.startswith("Its domain score in conversations is 0.0%")
    outcome = deliver(simulation.workspace, findings)
    assert (outcome.returned, outcome.closest_dir.parents[1].name) == (None, "conversations")
    assert any("follow-ups is 75%" in text for text in outcome.warnings)


@pytest.mark.parametrize("has_answers", [True, False])
def test_a_planned_shard_runs_the_checks(
    simulate_recover, bpe_tokenizer, tmp_path, monkeypatch, has_answers
):
    def start(settings):
        assert settings.prefix_cache
        return ScriptedEngine(bpe_tokenizer, lambda _: "label_1")

    simulation, findings = simulate_recover(
        FIT | make_inputs(tmp_path, bpe_tokenizer, answers=has_answers)
    )
    planned = {(one.model.name, one.split): one for one in simulation.measured}
    use_engines(monkeypatch, start)
    measuring.measure(tmp_path, planned["specialist", "validation"])
    result = measuring.read_measurement(tmp_path)
    values = result.conversations.values("after_domain_turn")
    assert values == result.domain_scores[: len(values)]
    assert all(values) != has_answers
    assert not any(result.conversations.values("follow_ups"))
    assert result.abilities == {"code": (0,) * 8}
    assert planned["base", "validation"].checks.sizes.domain_rows < len(values)
    assert planned["specialist", "test"].checks.abilities == {}
    assert result.ability_scores["refusal"] == (0,) * 48
    assert result.ability_scores["over_refusal"] == (1,) * 24
    assert result.mixed_use is None
    assert result.conversations.dialogues == ()
    assert "dialogues" not in planned["base", "validation"].checks.model_dump()  # As in 0.5's keys
    assert not planned["specialist", "test"].checks.mixed.with_reference
    if not has_answers:
        return
    measuring.measure(tmp_path, planned["base", "test"])
    tested = measuring.read_measurement(tmp_path)
    assert len(tested.mixed_use.hinted["format"]) == len(tested.mixed_use.answers["format"]) == 8
    models = {
        key: replace(one, measurement=replace(one.measurement, conversations=tested.conversations))
        for key, one in findings.tested.items()
    }
    outcome = deliver(simulation.workspace, replace(findings, tested=models))
    assert outcome.conversations.checks["dialogue_other"].items["base"] == 8 * 3
    page = outcome.report.read_text()
    assert "Other turns of whole conversations" in page
    assert (page.count("<h3>Whole conversation"), page.count("[reference: label_")) == (2, 4)
    assert Outcome.read(simulation.workspace.root).conversations == outcome.conversations
    card = (outcome.model_dir / "README.md").read_text()
    for text in (outcome.report.read_text(), card):
        assert "In a writing task" in text
