"""The outcome of `recover` if a stage fails, or if no model qualifies."""

import shutil
from unittest import mock

import pytest

from megadistill.recipes.pipeline.choosing import comparison
from megadistill.recipes.pipeline.report import results_page
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.recipes.pipeline.simulation import returned_path


@pytest.fixture(autouse=True)
def without_charts(monkeypatch):
    monkeypatch.setattr(results_page, "_charts", lambda *_: [])


@pytest.mark.parametrize(
    "stage", ["conversations", "measure-models/conversations", "test", "test-abilities"]
)
def test_a_validated_model_is_delivered_with_the_failure(simulate_recover, stage):
    settings = {"probes": 8 * (stage == "test-abilities")}
    simulation, findings = simulate_recover(settings, failing=[stage])
    outcome = deliver(simulation.workspace, findings)
    assert (outcome.model_dir / "model.safetensors").read_text() == returned_path(findings)
    assert not outcome.is_complete
    assert ("validation rows" in outcome.metrics["domain"].scope) == (stage == "test")
    card = (outcome.model_dir / "README.md").read_text()
    assert ("models/fit-" in returned_path(findings)) == ("conversations" in stage)
    assert f"stage {stage.partition('/')[0]} failed" in card
    assert "secret" not in card
    assert "no memory in /secret" in outcome.report.read_text()
    assert "stage failed" in outcome.summary


def test_a_benchmark_that_cannot_be_loaded_withholds_nothing(simulate_recover):
    with mock.patch.object(comparison, "ifeval_stages", side_effect=ValueError("offline")):
        _, findings = simulate_recover({"ifeval": 50, "method": "fit"})
    assert (findings.returned, findings.split) == ("recovered", "test")
    assert "offline" in findings.failures[0]


def test_a_qualifying_average_is_delivered_if_no_training_works(simulate_recover):
    _, findings = simulate_recover(
        {"method": "average", "learning_rate": 1e-5}, failing=["conversations"]
    )
    assert findings.returned == "average"


@pytest.mark.parametrize("stage", ["measure", "fit", "measure-models"])
def test_a_failure_before_any_model_is_validated_is_an_error(simulate_recover, stage):
    with pytest.raises(ValueError, match=f"stage {stage} failed"):
        simulate_recover(failing=[stage])


@pytest.mark.parametrize(
    ("settings", "failing", "advice"),
    [
        ({}, [], "raise `steps` and choose another --output"),
        ({"minutes": 15}, [], "again with more --minutes"),
        ({"minutes": 15, "steps": 9}, [], "raise `steps`"),
        ({"minutes": 15, "method": "fit"}, [], "--method auto"),
        ({}, ["conversations"], "retry"),
    ],
)
def test_the_advice_for_a_rejected_model_fits_the_work(simulate_recover, settings, failing, advice):
    _, findings = simulate_recover(settings, results={"specialist": (0.95, 1.0)}, failing=failing)
    assert advice in findings.verdict


def test_the_closest_model_is_kept_probed_and_named(simulate_recover, tmp_path):
    simulation, findings = simulate_recover(
        {"probes": 8, "abilities": []},
        results={"specialist": (0.95, 1.0)},
        abilities={"code": (1, 0, 0.5)},
    )
    outcome = deliver(simulation.workspace, findings)
    assert outcome.model_dir is None
    assert simulation.probed[-1].model.path == str(outcome.closest_dir)
    assert outcome.abilities["code"].returned == 0.5
    assert outcome.headlines["domain_kept"].figure.value == pytest.approx(0.8 / 0.95)
    for text in (outcome.summary, outcome.report.read_text()):
        assert str(outcome.closest_dir) in text
    moved = Outcome.read(shutil.move(simulation.workspace.root, tmp_path / "moved"))
    assert (moved.closest_dir / "model.safetensors").exists()
