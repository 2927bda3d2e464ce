"""Stored diagnoses and fits open, and resume without redoing any work."""

import json
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from megadistill.migrations.settings.formats import CURRENT_FORMAT, read_format
from tests.migrations.scripted_commands import INPUTS, OUTPUT, STOPS, run
from tests.migrations.support import assert_includes, contents, run_cli, unpack
from tests.tiers import in_tiers

pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize(
        "version", in_tiers(["0.4", "0.5", "0.6", "0.7", "0.8"], extended=["0.5", "0.6", "0.7"])
    ),
]

FINISHED = Path("finished", "out")


def read_json(file):
    return json.loads(Path(file).read_text())


@pytest.fixture
def restore(version, tmp_path, monkeypatch):
    """A function that unpacks a directory, and returns the work that the release had left."""
    monkeypatch.chdir(tmp_path)

    def restore(command, stop):
        archive = f"{version}-commands"
        unpack(archive, INPUTS, "inputs/")
        unpack(archive, FINISHED.parent, f"{command}/finished/")
        unpack(archive, tmp_path, f"{command}/{stop}/")
        return Counter(read_json("finished/work.json")) - Counter(read_json("work.json"))

    return restore


@pytest.mark.parametrize("stop", [*STOPS["diagnose"], "finished"])
def test_a_diagnosis_generates_only_its_missing_answers(restore, stop):
    def results(root):
        lines = (root / "answers.jsonl").read_text().splitlines()
        stored = read_json(root / "results.json")
        return [stored["lost"], stored["abilities"], list(map(json.loads, lines))]

    remaining = restore("diagnose", stop)
    assert run_cli(f"status {OUTPUT}") == 0
    assert run("diagnose") == (1, remaining)
    assert_includes(results(OUTPUT), results(FINISHED))
    assert read_format(OUTPUT) == CURRENT_FORMAT


def test_a_diagnosis_opens_from_its_stored_config(version, restore, started):
    restore("diagnose", "finished")
    assert run_cli(f"diagnose {OUTPUT}") == 1
    # Both models' stored answers are scored again if the rules have changed, as they did in 0.6.
    assert started == ([] if version >= "0.6" else ["probes"] * 2)
    assert "refusal" in read_json(OUTPUT / "results.json")["lost"]


@pytest.mark.parametrize("stop", STOPS["fit"])
def test_a_stopped_fit_does_only_the_remaining_work_and_gives_the_same_model(restore, stop):
    remaining = restore("fit", stop)
    assert run("fit") == (0, remaining)
    actual, expected = (load_file(root / "model/model.safetensors") for root in (OUTPUT, FINISHED))
    # Another CPU rounds the fp32 sums differently. The two inputs differ by about 0.1.
    torch.testing.assert_close(actual, expected, atol=1e-3, rtol=0)
    assert [entry.name for entry in OUTPUT.iterdir()] == ["model"]


def test_a_finished_fit_is_not_overwritten(restore, capsys):
    restore("fit", "finished")
    before = contents(OUTPUT)
    assert run("fit") == (2, {})
    assert str(OUTPUT / "model") in capsys.readouterr().err
    assert contents(OUTPUT) == before
