"""The `recover` and `specialize` directories of 0.3 open, and resume without redoing any work."""

import json
from pathlib import Path

import pytest

import megadistill
from megadistill.compat.formats import CURRENT_FORMAT, read_format
from megadistill.config import RecoverConfig, load
from megadistill.launch.workflow.phases import Driver
from megadistill.pipelines import delivery, recover
from megadistill.pipelines.workspace import Workspace
from tests.compat.simulated_pipelines import COMMANDS, STARTED, STOPS, output_of, run, simulated
from tests.compat.support import HERE, contents, run_cli, unpack

pytestmark = pytest.mark.integration

REWRITTEN = {"FORMAT", "config.yaml", "inputs.json", "phases.json", "stages.json"}
"""The records that describe a pipeline as a whole."""


@pytest.fixture(autouse=True)
def pipelines(tmp_path, monkeypatch):
    unpack("0.3-pipelines", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(delivery, "results_page", lambda *_: "The page is slow to draw.")


def started_by_0_3(output):
    return json.loads(output.with_name(STARTED).read_text())


def result_of(output):
    """Return the model that was returned, and the figures and settings that led to it."""
    results = json.loads((output / "results.json").read_text())
    configs = {file.name: file.read_text() for file in output.glob("configs/*.yaml")}
    weights = (output / "model/model.safetensors").read_text()  # It names the simulated export.
    text = json.dumps([results["returned"], results["metrics"], weights, configs])
    return json.loads(text.replace(str(output), "OUT"))


@pytest.mark.parametrize(("name", "stop"), STOPS)
def test_a_stopped_pipeline_finishes_as_0_3_would_have(name, stop):
    output = output_of(HERE, name, stop)
    finished = output_of(HERE, name)
    remaining = started_by_0_3(finished)[len(started_by_0_3(output)) - 1 :]
    before = {file: data for file, data in contents(output).items() if file.name not in REWRITTEN}
    assert remaining[0] == stop

    code, stages = run(HERE, name, output)
    assert (code, sorted(stages)) == (0, sorted(remaining))
    assert result_of(output) == result_of(finished)
    after = contents(output)
    assert [file for file, data in before.items() if after.get(file) != data] == []
    assert read_format(output) == CURRENT_FORMAT


@pytest.mark.parametrize("name", COMMANDS)
def test_a_finished_pipeline_opens_and_is_left_as_it_is(name, capsys):
    output = output_of(HERE, name)
    before = contents(output)
    outcome = megadistill.Outcome.read(output)
    assert outcome.returned == json.loads((output / "results.json").read_text())["returned"]
    assert (outcome.model_dir / "model.safetensors").exists()
    assert run(HERE, name, output) == (0, [])
    assert outcome.summary in capsys.readouterr().out
    assert run_cli(f"{outcome.command} {output}") == 0
    assert run_cli(f"status {output}") == 0
    assert contents(output) == before


@pytest.mark.parametrize("name", COMMANDS)
def test_a_pipeline_that_was_stopped_before_its_report_only_writes_that(name):
    output = output_of(HERE, name)
    expected = result_of(output)
    (output / "results.json").unlink()
    assert run(HERE, name, output) == (0, [])
    assert result_of(output) == expected


def test_a_program_that_calls_the_steps_of_recover_still_runs():
    output = output_of(HERE, "recover")
    workspace = Workspace(load(RecoverConfig, output / "config.yaml"))
    driver = Driver(output, "out", ("recover",), None)

    def program():
        work = yield from recover.plan_recovery(workspace, driver)
        assert isinstance(work, recover.Recovery)
        criteria = yield from work.measure_inputs()
        return work.choose_start(criteria)

    with simulated(HERE, output) as stages:
        start = driver.run(program())
    assert (Path(start.path).name, stages) == ("average-75", [])
