"""Stored `recover` and `specialize` directories open, and finish without losing their work.

How a pipeline finds its model is internal, so a rerun may have other stages than the release had,
and may return another model.
"""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from pydantic import TypeAdapter

import megadistill
from megadistill.config import RecoverConfig, SpecializeConfig, load
from megadistill.config.data import FileSource
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.phase_records import PHASES
from megadistill.migrations.directories import pipeline_steps
from megadistill.migrations.directories.pipelines import head_start, open_pipeline
from megadistill.migrations.settings.formats import CURRENT_FORMAT, read_format
from megadistill.migrations.settings.stored_results import without_blank_models
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.pipeline.choosing import comparison
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.record import RECORD_FILE, read_record
from megadistill.recipes.pipeline.plain_runs.refining import RewriterChoice
from megadistill.recipes.pipeline.presets import Preset
from megadistill.recipes.pipeline.report import delivery
from megadistill.recipes.pipeline.report.model_directory import remove_model
from megadistill.recipes.pipeline.report.texts import training_advice
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Driver
from tests.migrations.simulated_pipelines import INPUTS, OUTPUT, SCENARIOS, run, simulated
from tests.migrations.support import (
    archived,
    assert_includes,
    contents,
    run_cli,
    snapshot,
    unpack,
)
from tests.recipes.pipeline.reuse import reuse_inputs, write_few_rows
from tests.tiers import in_tiers

pytestmark = pytest.mark.integration

KEPT = {
    "split": ("data/*_train.jsonl", "data/*_validation.jsonl", "data/*_test.jsonl"),
    "answers": ("**/shards/*/output/*", "**/shards/*/done.json"),
    "models": ("models/*/*", "runs/*/export/*", "runs/*/exports/*/*", "runs/*/best/*/*"),
    "checkpoints": ("runs/*/checkpoints/*/*",),
}
MEASURING = ("abilities", "measure", "validate", "test", "adapter-test")
"""Prefixes of the stages that only score models. A rerun may repeat them by today's rules."""
MIGRATED = ("0.3", "0.4", "0.5")
"""The releases that had another method than today's."""
FINISHED = [(version, name) for version, scenarios in SCENARIOS.items() for name in scenarios]
IN_CI = {
    "0.3": {
        "recover": ("averages", "round-1", "report"),
        "camopd": ("round-1",),
        "specialize": ("sft",),
    },
    "0.4": {
        "recover": ("calibration", "fit-2", "test"),
        "recover-short": ("fit-1",),
        "recover-refits": ("blends",),
        "specialize": ("fit-1", "raft"),
    },
    "0.5": {
        "recover": ("fixed-answers", "fit-1", "conversations", "distill", "test"),
        "recover-refits": ("validate-blends",),
        "recover-failed": ("failed",),
        "mixed": ("mixed-fixed",),
        "average": ("round-1",),
        "camopd": ("validate-1",),
        "specialize": ("sft", "fit-2"),
    },
    "0.6": {
        "recover": ("mixture", "fit", "conversations", "measure-models", "test", "report"),
        "recover-budget": ("conversations",),
        "recover-short": ("measure-models",),
        "recover-failed": ("failed",),
        "recover-migrated": ("conversations-2",),
        "adapter": ("adapter",),
        "mixed": ("conversations-on-policy",),
        "average": ("conversations",),
        "camopd": ("conversations",),
        "specialize": ("conversations",),
        "specialize-all": ("fit",),
    },
    "0.7": {
        "recover": ("mixture", "conversations", "test"),
        "recover-failed": ("failed",),
        "mixed": ("conversations",),
        "specialize": ("conversations",),
        "specialize-all": ("raft",),
    },
}
"""One stop of each release for each kind of state. Its other stops are variations of these."""
STARTS = {
    ("recover", "fixed-answers"): ("conversations", "models/fit-*"),
    ("recover", "fit-1"): ("conversations", "models/fit-1-*"),
    ("recover", "conversations"): ("conversations-2", "runs/conversations/export"),
    ("recover-refits", "validate-blends"): ("conversations-2", "runs/distill/export"),
    ("average", "measure"): ("conversations", "models/average-75"),
    ("average", "round-1"): ("conversations", "runs/round-1/export"),
    ("specialize", "sft"): ("conversations", "runs/sft/export"),
}
"""A stop of release 0.5 -> the name of today's run, and the model that it starts from."""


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
        if stop not in IN_CI[version].get(name, ())
    ]
    return in_tiers(cases, extended=variations)


@pytest.fixture
def scenario(version, name, tmp_path, monkeypatch):
    """A scenario whose inputs are in the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(delivery, "results_page", lambda *_: "The page is slow to draw.")
    if version in MIGRATED:  # Later releases store the mixture, whose sizes identify its files.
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


def student_of(name):
    return Path(RunDir(OUTPUT / "runs" / name).load_config().student.path)


def with_options(scenario, options):
    return replace(scenario, command=f"{scenario.command} {options}")


def edit_json(file, edit):
    file.write_text(json.dumps(edit(json.loads(file.read_text()))))


def as_begun_with(method, scenario):
    """Turn a specialization that is stopped in SFT into one of another method that begins so."""
    edit_json(
        OUTPUT / RECORD_FILE, lambda old: old | {"settings": old["settings"] | {"method": method}}
    )
    return with_options(scenario, f"--method {method}")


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
    # Sampled domain prompts are split only once they are chosen.
    split = "general" if stop.startswith("domain_prompts") else "domain"
    assert OUTPUT / f"data/{split}_test.jsonl" in kept
    begun = [one for one in map(RunDir, OUTPUT.glob("runs/*")) if one.whole_checkpoints()]

    code, stages = run(scenario)

    # In this scenario only a blend keeps the domain, and none is made any more.
    needs_blend = (version, name) == ("0.5", "recover-refits") and "fit-weight" in stop
    assert code == (1 if needs_blend else expected_code)
    outcome = megadistill.Outcome.read(OUTPUT)
    assert outcome.is_complete
    assert (outcome.model_dir is None) == bool(code)
    assert ((outcome.model_dir or outcome.closest_dir) / "model.safetensors").exists()
    assert read_format(OUTPUT) == CURRENT_FORMAT

    after = stored_work()
    assert [file for file, state in kept.items() if after.get(file) != state] == []
    assert [one.path for one in begun if not one.read_progress().done] == []
    if version in MIGRATED:
        assert_migrated(version, name, stop, stages, earlier_stages)
    else:
        remaining = snapshot(version, "pipelines")[name]["stages"][len(earlier_stages) :]
        assert set(stages) == set(remaining) - {"failed"}
        weights = (outcome.model_dir or outcome.closest_dir) / "model.safetensors"
        expected = finished[weights]
        if "fit" in remaining[1:]:  # A fit that had not begun is named after its new file of rows.
            assert_same_calibration(finished)
            (fit,) = OUTPUT.glob("models/fit-*")
            expected = re.sub(rb"fit-\w{8}$", fit.name.encode(), expected)
        assert weights.read_bytes() == expected


def assert_same_calibration(finished):
    (file,) = OUTPUT.glob("data/mixture-calibration-*.json")
    assert Calibration.read(file) == TypeAdapter(Calibration).validate_json(finished[file])


def assert_migrated(version, name, stop, stages, earlier_stages):
    """Check the stages with which today's method has taken over from a release's."""
    repeated = {one for one in stages if one in earlier_stages and not one.startswith(MEASURING)}
    # The answers to the held-out prompts are identified by the sizes of the comparison. Those have
    # grown since 0.4, and a budget scales them by today's plan.
    has_same_sizes = version == "0.5" and "--minutes" not in SCENARIOS[version][name].command
    assert repeated <= (set() if has_same_sizes else {"answers"})
    if "test" in earlier_stages or stop == "test":
        assert not (OUTPUT / "stages/mixture").exists()
    if stop.startswith("fit-"):
        assert stop in stages
        assert "fit" not in stages
        assert len(list(OUTPUT.glob(f"stages/{stop}/shards/*"))) == 1
    if version == "0.5" and (start := STARTS.get((name, stop))):
        run_name, student = start
        assert student_of(run_name).match(student)


@pytest.mark.parametrize(("version", "name"), FINISHED)
def test_a_finished_pipeline_opens_and_is_left_as_it_is(version, name, scenario, capsys):
    code, _ = restore(version, name)
    before = contents(OUTPUT)
    outcome = megadistill.Outcome.read(OUTPUT)
    assert outcome.model_dir == (None if code else OUTPUT / "model")
    outcome.write(Path.cwd())
    stored = json.loads(before[OUTPUT / "results.json"])
    rewritten = json.loads(Path("results.json").read_text())
    assert_includes(rewritten, without_blank_models(stored))
    assert set(outcome.models) == {key for key, label in stored["models"].items() if label}
    assert run(scenario) == (code, [])
    assert outcome.summary in capsys.readouterr().out
    assert run_cli(f"{outcome.command} {OUTPUT}") == code
    assert run_cli(f"status {OUTPUT}") == 0
    assert contents(OUTPUT) == before


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover-nothing")])
def test_a_looser_limit_returns_a_stored_model(version, name, scenario):
    assert restore(version, name)[0] == 1
    code, stages = run(with_options(scenario, "--max-domain-drop 0.3"))
    assert code == 0
    assert [one for one in stages if not one.startswith(MEASURING)] == []
    assert "fit-2" in (OUTPUT / "model/model.safetensors").read_text()


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover-failed")])
def test_an_adapter_and_further_tests_train_nothing(version, name, scenario, monkeypatch):
    restore(version, name)
    benchmarks = mock.Mock(return_value=([], lambda: None))  # IF-Eval would be downloaded.
    monkeypatch.setattr(comparison, "ifeval_stages", benchmarks)
    with simulated(scenario) as stages:
        assert run_cli(f"recover {OUTPUT} --adapter-rank 8 probes=12 ifeval=8") == 0
    assert [one for one in stages if not one.startswith(MEASURING)] == ["adapter"]
    assert "test-abilities" in stages
    assert benchmarks.call_args.kwargs["limit"] == 8
    (call,) = OUTPUT.glob("stages/adapter/shards/*/shard.json")
    (fit,) = OUTPUT.glob("stages/fit-1/shards/*")
    assert json.loads(call.read_text())["arguments"]["rows"]["keys"] == [fit.name]
    assert (OUTPUT / "adapter/adapter_model.safetensors").exists()


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover-budget")])
def test_an_earlier_run_may_fail_and_be_given_up(version, name, scenario, capsys):
    restore(version, name, "conversations")
    assert run(scenario, failing="conversations")[0] == 0
    assert "budget restarts" in capsys.readouterr().out
    assert not megadistill.Outcome.read(OUTPUT).is_complete
    assert student_of("conversations-2").match("models/fit-1-*")

    code, stages = run(with_options(scenario, "--method fit"))
    assert code == 0
    assert [one for one in stages if not one.startswith(MEASURING)] == []
    assert megadistill.Outcome.read(OUTPUT).is_complete


@pytest.mark.parametrize(("version", "name"), [("0.5", "specialize")])
def test_a_run_for_other_hardware_is_kept_and_trained_again(version, name, scenario):
    restore(version, name, "sft")
    code, stages = run(replace(as_begun_with("sft", scenario), memory_gib=64))
    assert (code, stages.count("sft")) == (0, 1)
    assert RunDir(OUTPUT / "runs/sft.earlier-1").whole_checkpoints()
    assert RunDir(OUTPUT / "runs/sft").load_config().evaluate.best is not None


@pytest.mark.parametrize(("version", "name"), [("0.5", "specialize")])
def test_an_earlier_sft_run_is_finished_and_then_fitted(version, name, scenario):
    restore(version, name, "sft")
    code, stages = run(as_begun_with("fit", scenario))
    assert (code, stages.count("sft"), stages.count("fit")) == (0, 1, 1)
    (rows,) = OUTPUT.glob("data/**/*calibration*.json")
    assert Path(json.loads(rows.read_text())["teachers"][0]["path"]).match("runs/sft/export")


@pytest.mark.parametrize(("version", "name"), [("0.5", "specialize")])
def test_an_unused_config_and_rewriter_do_not_steer_the_new_work(version, name, scenario):
    restore(version, name, "sft")
    shutil.rmtree(OUTPUT / "runs/sft")
    shutil.rmtree(OUTPUT / "stages/sft")
    workspace = Workspace(load(SpecializeConfig, OUTPUT / "config.yaml"))
    stored = workspace.config_file("sft").read_text()
    workspace.store("rewriter", RewriterChoice(workspace.config.base, "It was chosen."))
    open_pipeline(workspace.config, read_record(OUTPUT))
    assert not workspace.has_decided("rewriter")
    assert head_start(workspace).remaining(Preset()) == Preset()
    assert not workspace.config_file("sft").exists()
    assert (OUTPUT / "configs/sft.yaml.earlier-1").read_text() == stored


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover")])
def test_the_advice_on_more_training_knows_that_there_is_no_run_to_continue(
    version, name, scenario
):
    restore(version, name, "report")
    assert run(scenario)[0] == 0
    workspace = Workspace(load(RecoverConfig, OUTPUT / "config.yaml"))
    assert "no run to continue" in training_advice(workspace)


def open_stored(kind=RecoverConfig):
    open_pipeline(load(kind, OUTPUT / "config.yaml"), read_record(OUTPUT))


@pytest.mark.parametrize(
    ("version", "name", "stop"), [("0.3", "recover", "round-1"), ("0.6", "recover", "fit")]
)
def test_a_migration_that_is_interrupted_after_any_step_ends_the_same(
    version, name, stop, scenario, monkeypatch
):
    restore(version, name, stop)
    open_stored()
    expected = contents(OUTPUT)
    shutil.rmtree(OUTPUT)
    restore(version, name, stop)
    steps = pipeline_steps.STEPS
    for count in range(len(steps) + 1):
        with monkeypatch.context() as patch:
            kill = mock.Mock(side_effect=KeyboardInterrupt)
            patch.setattr(pipeline_steps, "STEPS", (*steps[:count], kill))
            with pytest.raises(KeyboardInterrupt):
                open_stored()
        assert read_format(OUTPUT) != CURRENT_FORMAT
    open_stored()
    assert contents(OUTPUT) == expected


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover")])
def test_a_moved_search_or_one_with_changed_inputs_is_not_migrated(version, name, scenario, capsys):
    restore(version, name, "fit-1")
    before = contents(OUTPUT)
    OUTPUT.rename("moved")
    assert run_cli("recover moved") == 2
    assert "output: " in capsys.readouterr().err
    Path("moved").rename(OUTPUT)
    with (INPUTS / "domain.jsonl").open("a") as rows:
        rows.write('{"prompt": "another question", "answer": "label_1"}\n')
    assert run(scenario) == (2, [])
    assert "domain.source: " in capsys.readouterr().err
    assert contents(OUTPUT) == before


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover")])
def test_a_search_without_results_starts_over_if_an_input_has_changed(version, name, scenario):
    restore(version, name, "fit-1")
    shutil.rmtree(OUTPUT / "stages")
    (OUTPUT / PHASES).unlink()
    with (INPUTS / "domain.jsonl").open("a") as rows:
        rows.write('{"prompt": "another question", "answer": "label_1"}\n')
    with mock.patch.object(Driver, "run", side_effect=KeyboardInterrupt):
        run(scenario)
    assert (OUTPUT / "earlier-1/decisions/domain.json").exists()
    assert read_format(OUTPUT) == CURRENT_FORMAT


@pytest.mark.parametrize(("version", "name"), [("0.3", "recover")])
def test_a_migration_leaves_finished_work_finished_and_its_model_replaceable(
    version, name, scenario
):
    code, _ = restore(version, name)
    open_stored()
    assert run(scenario) == (code, [])
    remove_model(OUTPUT / "model")
    assert not (OUTPUT / "model").exists()


@pytest.mark.parametrize(("version", "name"), [("0.3", "recover")])
def test_validation_rows_that_are_not_from_the_test_file_get_one_caveat(version, name, scenario):
    restore(version, name, "averages")
    config = load(RecoverConfig, OUTPUT / "config.yaml")
    domain = config.domain.model_copy(update={"test": FileSource(path="test.jsonl")})
    workspace = Workspace(config.model_copy(update={"domain": domain}))
    for _ in range(2):
        pipeline_steps.note_seen_validation_rows(workspace)
    assert workspace.decision("domain", Domain).caveats.count(pipeline_steps.VALIDATION_SEEN) == 1
