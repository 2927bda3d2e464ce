"""RAFT within `specialize` keeps the refined answers that it began to train on."""

import json

import pytest

from megadistill.prepare.refine import assembly, similarity
from megadistill.recipes.pipeline.campaign import rows
from tests.prepare.refine.world import WordEncoder, echo, use_word_checker
from tests.recipes.pipeline.simulation import Simulation, write_inputs

pytestmark = pytest.mark.integration
ROWS = [
    {"prompt": f"What is thing {n}?", "answer": f"Thing {n} is a plain thing that people use."}
    for n in range(120)
]


def test_stricter_checks_do_not_change_the_answers_of_a_begun_run(tmp_path, monkeypatch):
    inputs = write_inputs(tmp_path / "inputs", ROWS)
    monkeypatch.setattr(similarity, "SentenceEncoder", WordEncoder)
    use_word_checker(monkeypatch)
    monkeypatch.setattr(rows, "DEFAULT_ENCODER", str(inputs / "base"))  # It is only looked for.
    monkeypatch.setattr(rows, "INSTRUCTION_TOKENS", 400)  # The tokenizer has one for each letter.
    simulation = Simulation(inputs, tmp_path / "out", {"base": echo}, failing=("raft",))
    words = ("--rewriter", inputs / "base", "--metric=token_f1")
    assert simulation.specialize(*words) == 2
    assert simulation.started == ["rows", "refine", "raft"]
    file = tmp_path / "out/runs/refine/refined.jsonl"
    before = file.read_text()
    assert any(json.loads(line)["answer"].startswith("indeed") for line in before.splitlines())
    monkeypatch.setattr(assembly, "changed_content", lambda *_, **__: "other_numbers")
    assert simulation.specialize(*words) == 2
    assert simulation.started == ["raft"]
    assert file.read_text() == before
