"""Stored `recover` and `specialize` directories open, and finish without losing their work.

How a pipeline finds its model is internal, so a rerun may have other stages than the release had,
and may return another model.
"""

import json
from pathlib import Path

import pytest

import megadistill
from megadistill.compat.formats import CURRENT_FORMAT, read_format
from megadistill.launch.workflow.shards import load_entry
from megadistill.pipelines import delivery
from megadistill.rundir import RunDir
from tests.compat.simulated_pipelines import INPUTS, OUTPUT, SCENARIOS, run
from tests.compat.support import archived, assert_includes, contents, run_cli, snapshot, unpack
from tests.pipelines.reuse import reuse_inputs, write_few_rows
from tests.tiers import in_tiers

pytestmark = pytest.mark.integration

KEPT = {
    "split": ("data/*_train.jsonl", "data/*_validation.jsonl", "data/*_test.jsonl"),
    "answers": ("**/shards/*/output/*", "**/shards/*/done.json"),
    "models": ("models/*/*", "runs/*/export/*", "runs/*/exports/*/*"),
    "checkpoints": ("runs/*/checkpoints/*/*",),
}
MEASURING = ("abilities", "measure", "validate", "test", "adapter-test")
"""Prefixes of the stages that only score models. A rerun may repeat them by today's rules."""
FINISHED = [(version, name) for version, scenarios in SCENARIOS.items() for name in scenarios]
IN_CI = {
    "recover": ("fixed-answers", "fit-1", "conversations", "distill", "test"),
    "recover-refits": ("validate-blends",),
    "recover-failed": ("failed",),
    "mixed": ("mixed-fixed",),
    "average": ("round-1",),
    "camopd": ("validate-1",),
    "specialize": ("sft", "fit-2", "raft"),
}
"""One stop of release 0.5 for each kind of state. Its other stops are variations of these."""


def stopped_cases():
    """List every stored stop, and `report`, which is a finished directory without its results."""
    cases = []
    for version, name in FINISHED:
        stops = SCENARIOS[version][name].stops
        if stops is None:
            stops = snapshot(version, "pipelines")[name]["stages"]
        cases += [(version, name, stop) for stop in (*stops, "report")]
    variations = [
        (version, name, stop)
        for version, name, stop in cases
        if version == "0.5" and stop not in IN_CI.get(name, ())
    ]
    return in_tiers(cases, extended=variations)


@pytest.fixture
def scenario(version, name, tmp_path, monkeypatch):
    """A scenario whose inputs are in the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(delivery, "results_page", lambda *_: "The page is slow to draw.")
    write_few_rows(monkeypatch)
    reuse_inputs(monkeypatch)
    unpack(f"{version}-pipelines", INPUTS, "inputs/")
    return SCENARIOS[version][name]


def restore(version, name, stop="finished"):
    """Unpack a directory. Return the release's exit code, and the stages before the stop."""
    record = snapshot(version, "pipelines")[name]
    stages = [*record["stages"], stop]
    folder = "finished" if stop == "report" else stop
    unpack(f"{version}-pipelines", OUTPUT, f"{name}/{folder}/")
    if stop == "report":
        (OUTPUT / "results.json").unlink()
    return record["code"], stages[: stages.index(stop)]


def finished_files(version, name):
    """Return path -> content, for the directory as the release finished it."""
    prefix = f"{name}/finished/"
    return {
        OUTPUT / path.removeprefix(prefix): content
        for path, (content, _) in archived(f"{version}-pipelines").items()
        if path.startswith(prefix)
    }


def stored_work():
    """Describe the files in `KEPT`. The mtimes reveal work that was redone with the same result."""
    return {
        file: (file.read_bytes(), file.stat().st_mtime_ns)
        for patterns in KEPT.values()
        for pattern in patterns
        for file in OUTPUT.glob(pattern)
        if file.is_file()
    }


@pytest.mark.parametrize(("version", "name", "stop"), stopped_cases())
def test_a_stopped_pipeline_finishes_and_keeps_its_work(version, name, stop, scenario):
    expected_code, earlier_stages = restore(version, name, stop)
    finished = finished_files(version, name)
    # The release itself deletes the weights of models that cannot win.
    kept = {file: state for file, state in stored_work().items() if file in finished}
    assert OUTPUT / "data/domain_test.jsonl" in kept
    begun = [one for one in map(RunDir, OUTPUT.glob("runs/*")) if one.whole_checkpoints()]

    code, stages = run(scenario)

    assert code == expected_code
    outcome = megadistill.Outcome.read(OUTPUT)
    assert outcome.is_complete
    assert (outcome.model_dir is None) == bool(code)
    assert ((outcome.model_dir or outcome.closest_dir) / "model.safetensors").exists()
    results = json.loads((OUTPUT / "results.json").read_text())
    assert json.loads(finished[OUTPUT / "results.json"]).keys() <= results.keys()
    assert read_format(OUTPUT) == CURRENT_FORMAT

    after = stored_work()
    assert [file for file, state in kept.items() if after.get(file) != state] == []
    assert [one for one in stages if one in earlier_stages and not one.startswith(MEASURING)] == []
    assert [one.path for one in begun if not one.read_progress().done] == []


@pytest.mark.parametrize(("version", "name"), FINISHED)
def test_a_finished_pipeline_opens_and_is_left_as_it_is(version, name, scenario, capsys):
    code, _ = restore(version, name)
    before = contents(OUTPUT)
    outcome = megadistill.Outcome.read(OUTPUT)
    assert outcome.model_dir == (None if code else OUTPUT / "model")
    outcome.write(Path.cwd())
    stored = json.loads(before[OUTPUT / "results.json"])
    assert_includes(json.loads(Path("results.json").read_text()), stored)
    assert run(scenario) == (code, [])
    assert outcome.summary in capsys.readouterr().out
    assert run_cli(f"{outcome.command} {OUTPUT}") == code
    assert run_cli(f"status {OUTPUT}") == 0
    assert contents(OUTPUT) == before


@pytest.mark.parametrize("version", SCENARIOS)
def test_a_queued_job_finds_its_shard_function_and_arguments(version):
    calls = {
        Path(path).parent.name: json.loads(content)
        for path, (content, _) in archived(f"{version}-pipelines").items()
        if path.endswith("/shard.json")
    }
    assert calls
    for call in calls.values():
        _, arguments_type = load_entry(call["entry"])
        arguments = arguments_type.model_validate(call["arguments"])
        assert_includes(arguments.model_dump(mode="json"), call["arguments"], call["entry"])
