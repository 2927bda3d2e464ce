"""`recover --adapter-rank`: the adapter imitates the returned model, and is tested itself."""

import pytest

from megadistill.recipes.pipeline.report import results_page
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.helpers.planted import assert_planted, plant
from tests.recipes.pipeline.simulation import returned_path


def test_an_adapter_is_added_to_finished_work_and_withholds_nothing(simulate_recover, monkeypatch):
    monkeypatch.setattr(results_page, "_charts", lambda *_: [])
    simulation, plain = simulate_recover()
    root = simulation.workspace.root
    assert "runs" in returned_path(plain)  # It is a distilled model.

    def recover(**options):
        simulation, findings = simulate_recover({"adapter_rank": 8}, **options)
        outcome = deliver(simulation.workspace, findings)
        assert (outcome.model_dir / "model.safetensors").read_text() == returned_path(plain)
        return simulation, outcome, findings

    simulation, outcome, _ = recover(failing=["adapter"])
    assert (simulation.started, outcome.adapter_dir, outcome.is_complete) == ([], None, False)
    simulation, outcome, findings = recover()
    assert (simulation.built, outcome.is_complete) == ([], True)
    assert not {"answers", "measure"} & {*simulation.started}
    assert (root / "adapter/adapter_model.safetensors").read_text() == f"8 {returned_path(plain)}"
    assert Outcome.read(root).adapter_dir == root / "adapter"
    assert outcome.metrics["domain"].figures["adapter"].value == pytest.approx(0.6)
    assert outcome.headlines["adapter_domain_kept"].figure.value == pytest.approx(0.6 / 0.8)
    assert any("adapter is significantly worse" in text for text in outcome.warnings)
    assert "LoRA adapter of rank 8" in outcome.report.read_text()
    for text in (outcome.summary, outcome.report.read_text()):
        assert outcome.metrics["domain"].figures["adapter"].value_text in text
        assert str(root / "adapter") in text
    deliver(simulation.workspace, plain)
    assert not (root / "adapter").exists()
    assert "adapter_dir" not in (root / "results.json").read_text()
    plant(root / "adapter", "mine.txt")
    outcome = deliver(simulation.workspace, findings)
    assert "mine.txt" in outcome.failures[0]
    assert_planted(root / "adapter", "mine.txt")
