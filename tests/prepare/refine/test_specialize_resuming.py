"""RAFT within `specialize` keeps the refined answers that it began to train on."""

import pytest

from megadistill.launch.rundir import RunDir
from megadistill.prepare.refine import assembly
from tests.helpers.tiny import write_model_config
from tests.prepare.refine.world import make_world
from tests.recipes.pipeline import test_specialize

pytestmark = pytest.mark.integration

bench = test_specialize.bench
base = test_specialize.base


def test_stricter_checks_do_not_change_the_answers_of_a_begun_run(bench, tmp_path, monkeypatch):
    make_world(tmp_path, monkeypatch, test_specialize.ROWS)
    settings = {"rewriter": str(write_model_config(tmp_path / "model", vocab_size=1000))}
    bench.run(**settings, steps=1)
    before = bench.records("raft")
    assert before[0].answer.startswith("indeed")
    RunDir.of(bench.config("raft")).metrics_file.touch()
    monkeypatch.setattr(assembly, "changed_content", lambda *_, **__: "other_numbers")
    bench.run(**settings, steps=1)
    assert bench.records("raft") == before
