"""Stored `recover` and `specialize` directories open, and finish as campaigns with their work."""

import json
import shutil
from pathlib import Path
from unittest import mock

import pytest

from megadistill import Outcome
from megadistill.config import RecoverConfig, load, read_tree
from megadistill.launch.rundir import MAY_CHANGE, RunDir, changed_settings
from megadistill.launch.workflow.stages import add_job
from megadistill.migrations.directories import format_7_phases, pipelines
from megadistill.migrations.settings.formats import CURRENT_FORMAT, read_format
from megadistill.migrations.settings.kept_defaults import kept_defaults
from megadistill.recipes.pipeline.inputs.record import read_record
from megadistill.recipes.pipeline.mixture.split import StoredSplit
from megadistill.recipes.pipeline.workspace.directory import Workspace
from tests.migrations.simulated_pipelines import INPUTS, OUTPUT, StoredRecipe, stops_of
from tests.migrations.support import assert_includes, contents, snapshot
from tests.recipes.pipeline.simulation import WEIGHTS
from tests.tiers import in_tiers

pytestmark = pytest.mark.integration

VERSIONS = ("0.3", "0.4", "0.5", "0.6", "0.7", "0.8")
FINISHED = [(version, name) for version in VERSIONS for name in snapshot(version, "pipelines")]
KEPT = {
    "split": ("data/*_train.jsonl", "data/*_validation.jsonl", "data/*_test.jsonl"),
    "answers": ("data/mixture-*", "**/shards/*/output/*", "**/shards/*/done.json"),
    "models": ("models/*/*", "runs/*/export/*", "runs/*/exports/*/*", "runs/*/best/*/*"),
    "checkpoints": ("runs/*/checkpoints/*/*",),
}
IN_CI = {
    ("0.3", "recover", "averages"): ("conversations", "inputs/specialist"),
    ("0.3", "recover", "round-1"): ("round-1", "runs/trial-*/export"),
    ("0.3", "recover", "report"): ("", "runs/round-2/export"),
    ("0.3", "specialize", "sft"): ("sft conversations", "runs/sft/export"),
    ("0.4", "recover", "fit-2"): ("conversations", "models/fit-1-*"),
    ("0.4", "recover-budget", "distill"): ("distill", "models/fit-*"),
    ("0.4", "specialize", "fit-1"): ("conversations", "runs/sft/exports/step-000014"),
    ("0.5", "recover", "conversations"): ("conversations", "models/fit-1-*"),
    ("0.5", "recover-refits", "fit-weight-0.3"): ("conversations-1", "models/fit-2-*"),
    ("0.5", "recover-failed", "failed"): ("distill", "runs/conversations/export"),
    ("0.5", "adapter", "adapter"): ("adapter", "models/fit-2-*"),
    ("0.6", "recover-budget", "measure-models"): ("", "runs/conversations/export"),
    ("0.6", "recover-migrated", "conversations-2"): (
        "conversations-2",
        "runs/conversations/export",
    ),
    ("0.6", "mixed", "fit"): ("conversations conversations-on-policy", "facts/specialist"),
    ("0.7", "recover", "conversations"): ("conversations", "models/fit-*"),
    ("0.7", "recover-budget", "conversations"): ("conversations", "models/fit-*"),
    ("0.7", "recover-prompts", "domain_prompts-score"): ("conversations", "inputs/specialist"),
    ("0.7", "camopd", "conversations"): ("conversations", "inputs/specialist"),
    ("0.7", "specialize", "conversations"): ("conversations", "inputs/base"),
    ("0.7", "specialize-all", "raft"): ("raft", "inputs/base"),
    ("0.8", "recover", "conversations"): ("conversations", "inputs/specialist"),
    ("0.8", "specialize", "rows"): ("conversations", "inputs/base"),
}
"""A stop -> the stages that still make a model, and the last run's student or else the result.

There is one for each kind of state. The other stops are variations of these.
"""
STOPPED = [(*one, stop) for one in FINISHED for stop in (*stops_of(*one), "report")]
ANOTHER_ROW = '{"prompt": "another question", "answer": "label_1"}\n'


@pytest.fixture
def recipe(version, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return StoredRecipe(version, name)


def stored_work():
    """Describe the files in `KEPT`. The mtimes reveal work that was redone with the same result."""
    return {
        file: (file.read_bytes(), file.stat().st_mtime_ns)
        for patterns in KEPT.values()
        for pattern in patterns
        for file in OUTPUT.glob(pattern)
        # The campaign's last stage is always run again, and reuses the answers of its own shards.
        if file.is_file() and not file.match("stages/evaluate/shards/*/done.json")
    }


def chats(name):
    lines = (OUTPUT / "data" / f"{name}.jsonl").read_text().splitlines()
    return [json.loads(line)["messages"] for line in lines]


def model_stages(recipe):
    return [name for name in recipe.started if name not in ("domain_prompts", "rows", "evaluate")]


def returned_path():
    outcome = Outcome.read(OUTPUT)
    return next(Path(one.path) for one in outcome.candidates if one.name == outcome.returned)


def open_stored():
    pipelines.open_pipeline(load(RecoverConfig, OUTPUT / "config.yaml"), read_record(OUTPUT))


@pytest.mark.parametrize(
    ("version", "name", "stop"), in_tiers(STOPPED, extended=set(STOPPED) - IN_CI.keys())
)
def test_a_stopped_recipe_finishes_as_a_campaign_and_keeps_its_work(version, name, stop, recipe):
    recipe.restore(stop)
    kept = stored_work()
    # Sampled domain prompts are split only once they are chosen.
    assert OUTPUT / "data/domain_test.jsonl" in kept or stop.startswith("domain_prompts")
    runs = [run for run in map(RunDir, OUTPUT.glob("runs/*")) if run.metrics_file.exists()]
    begun = {run: run.load_config() for run in runs if not run.read_progress().done}
    finished = {run.path.name for run in runs if run not in begun}
    assert recipe.run("status", OUTPUT) == 0

    assert recipe.rerun(*["probes=0"] * recipe.command.startswith("recover")) == 0

    outcome = Outcome.read(OUTPUT)
    assert outcome.is_complete
    assert (outcome.model_dir / WEIGHTS).read_bytes() == (returned_path() / WEIGHTS).read_bytes()
    assert read_format(OUTPUT) == CURRENT_FORMAT
    after = stored_work()
    assert [file for file, state in kept.items() if after.get(file) != state] == []
    tested = [chat[0] for chat in chats("test")]
    assert tested == [chat[0] for chat in chats("domain_test") + chats("domain_validation")]
    assert finished.isdisjoint(recipe.runs)
    assert all(kept_defaults(RunDir.of(config).path).is_lenient for config in recipe.runs.values())
    if stop in {run.path.name for run in begun} or stop == "failed":
        (run,) = (run for run in begun if run.path.name in recipe.runs)
        changes = changed_settings(begun[run], run.load_config())
        assert [key for key in changes if not key.startswith(MAY_CHANGE)] == []
    if expected := IN_CI.get((version, name, stop)):
        stages, start = expected
        assert model_stages(recipe) == stages.split()
        students = [Path(config.student.path) for config in recipe.runs.values()]
        assert [returned_path(), *students][-1].match(start)
    assert recipe.run(outcome.command, OUTPUT) == 0
    assert recipe.started == []
    assert recipe.run("report", OUTPUT) == 0


@pytest.mark.parametrize(("version", "name"), FINISHED)
def test_a_finished_recipe_opens_and_is_left_as_it_is(version, name, recipe, capsys):
    recipe.restore()
    code = snapshot(version, "pipelines")[name]["code"]
    before = contents(OUTPUT)
    stored = json.loads(before[OUTPUT / "results.json"])
    outcome = Outcome.read(OUTPUT)
    assert outcome.passed == (code == 0)
    closest = stored.get("closest_dir")
    assert outcome.model_dir == (closest and Path(closest) if code else OUTPUT / "model")
    assert set(outcome.models) == {key for key, label in stored["models"].items() if label}
    outcome.write(Path.cwd())
    rewritten = json.loads(Path("results.json").read_text())
    changed = {"model_dir", "closest_dir", "omitted"}
    if stored.get("omitted"):  # These had blank entries for the models that were not made.
        changed |= {"models", "metrics", "conversations", "examples"}
    for candidate in stored["candidates"]:
        for key in ("scores", "kept_interval", "share"):  # Only the ranking used these.
            candidate.pop(key, None)
    assert_includes(rewritten, {key: stored[key] for key in stored.keys() - changed})

    assert recipe.rerun() == code
    assert recipe.started == []
    assert outcome.summary in capsys.readouterr().out
    assert recipe.run(outcome.command, OUTPUT) == code
    capsys.readouterr()
    assert recipe.run("report", OUTPUT) == 0
    assert outcome.summary in capsys.readouterr().out
    assert recipe.run("status", OUTPUT) == 0
    assert " done " in capsys.readouterr().out
    assert contents(OUTPUT) == before


@pytest.mark.parametrize(
    ("version", "name"), [("0.3", "recover"), ("0.5", "recover-nothing"), ("0.7", "recover-budget")]
)
def test_a_new_limit_only_tests_the_stored_model_again(version, name, recipe):
    recipe.restore()
    kept = stored_work()
    weights = (Outcome.read(OUTPUT).model_dir / WEIGHTS).read_bytes()
    assert recipe.rerun("--max-domain-drop=0.3", "probes=0") == 0
    assert recipe.started == ["rows", "evaluate"]
    assert (OUTPUT / "model" / WEIGHTS).read_bytes() == weights
    assert Outcome.read(OUTPUT).min_domain_score == pytest.approx(0.7)
    assert stored_work().items() >= kept.items()


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover-failed")])
def test_each_new_rank_gets_its_adapter_and_trains_nothing(version, name, recipe):
    recipe.restore()
    for rank in (8, 4, 8):
        assert recipe.run("recover", OUTPUT, f"--adapter-rank={rank}") == 0
        assert model_stages(recipe) == ["adapter"]
        assert (OUTPUT / "adapter/README.md").read_text() == f"Rank {rank}"
    assert {fit.specialists[0].path for fit in recipe.fits} == {str(OUTPUT / "models/returned")}


@pytest.mark.parametrize(("version", "name"), [("0.7", "recover-budget")])
def test_only_a_larger_limit_gives_a_begun_run_more_minutes(version, name, recipe):
    recipe.restore("conversations")
    file = OUTPUT / "configs/conversations.yaml"
    share = read_tree(file)["minutes"]
    recipe.failing = ("rows",)
    for limit, minutes in ((15, share), (20, 20)):
        assert recipe.run("recover", OUTPUT, f"--minutes={limit}") == 2
        assert read_tree(file)["minutes"] == minutes


@pytest.mark.parametrize(("version", "name"), [("0.7", "specialize-all")])
def test_the_answers_of_a_begun_raft_run_are_not_refined_again(version, name, recipe):
    recipe.restore("raft")
    recipe.failing = ("rows",)
    with mock.patch(
        f"{format_7_phases.Method.__module__}._reason_not_to_refine", return_value=None
    ):
        assert recipe.rerun() == 2
    stages = read_tree(OUTPUT / "configs/campaign.yaml")["stages"]
    assert list(stages) == ["rows", "raft", "evaluate"]


@pytest.mark.parametrize(("version", "name"), [("0.5", "specialize")])
def test_the_config_of_a_run_that_never_began_does_not_steer_the_new_work(version, name, recipe):
    recipe.restore("sft")
    shutil.rmtree(OUTPUT / "runs/sft")
    (OUTPUT / "configs/conversations.yaml").write_text("steps: 1")
    recipe.failing = ("rows",)
    assert recipe.rerun() == 2
    assert (OUTPUT / "configs/conversations.yaml.earlier-1").read_text() == "steps: 1"
    assert read_tree(OUTPUT / "configs/conversations.yaml")["steps"] == 4


@pytest.mark.parametrize(
    ("version", "name", "stop"),
    [
        ("0.3", "recover", "finished"),
        ("0.3", "recover", "round-1"),
        ("0.6", "recover", "fit"),
        ("0.7", "recover-budget", "conversations"),
    ],
)
def test_a_migration_that_is_interrupted_at_any_step_ends_the_same(version, name, stop, recipe):
    recipe.restore(stop)
    open_stored()
    expected = contents(OUTPUT)
    recipe.restore(stop)
    steps = [
        (pipelines, "migrate"),
        (StoredSplit, "write"),
        (format_7_phases, "_method"),
        (format_7_phases, "_add_card_to_manifest"),
        (format_7_phases, "move"),
    ]
    for step in steps:
        with (
            mock.patch.object(*step, side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            open_stored()
        assert (OUTPUT / pipelines.PHASES).exists()
    open_stored()
    assert contents(OUTPUT) == expected


@pytest.mark.parametrize(("version", "name"), [("0.3", "recover")])
def test_a_migration_leaves_finished_work_finished(version, name, recipe):
    recipe.restore()
    open_stored()
    assert recipe.rerun() == 0
    assert recipe.started == []


@pytest.mark.parametrize(
    ("version", "name", "stop"), [("0.5", "recover", "fit-1"), ("0.7", "recover", "fit")]
)
def test_a_moved_directory_or_one_with_changed_inputs_is_not_migrated(
    version, name, stop, recipe, capsys
):
    recipe.restore(stop)
    before = contents(OUTPUT)
    OUTPUT.rename("moved")
    assert recipe.run("recover", "moved") == 2
    assert "output: " in capsys.readouterr().err
    Path("moved").rename(OUTPUT)
    with (INPUTS / "domain.jsonl").open("a") as rows:
        rows.write(ANOTHER_ROW)
    assert recipe.rerun() == 2
    assert "domain.source: " in capsys.readouterr().err
    assert contents(OUTPUT) == before


@pytest.mark.parametrize(("version", "name"), [("0.7", "recover")])
def test_a_directory_whose_job_is_queued_is_not_migrated(version, name, recipe, capsys):
    recipe.restore("fit")
    (OUTPUT / "stages/allocation").mkdir()
    add_job(OUTPUT / "stages/allocation", "7")
    before = contents(OUTPUT)
    with (
        mock.patch("shutil.which", return_value="squeue"),
        mock.patch.object(format_7_phases, "live_jobs", return_value={"7": "PENDING"}),
    ):
        assert recipe.rerun() == 2
    assert f"megadistill cancel {OUTPUT}" in capsys.readouterr().err
    assert contents(OUTPUT) == before


@pytest.mark.parametrize(("version", "name"), [("0.5", "recover")])
def test_a_directory_without_results_starts_over_if_an_input_has_changed(version, name, recipe):
    recipe.restore("fit-1")
    shutil.rmtree(OUTPUT / "stages")
    split = chats("domain_train") + chats("domain_validation") + chats("domain_test")
    with (INPUTS / "domain.jsonl").open("a") as rows:
        rows.write(ANOTHER_ROW)
    recipe.failing = ("rows",)
    assert recipe.rerun() == 2
    assert (OUTPUT / "earlier-1/decisions/domain.json").exists()
    counts = [len(chats(f"domain_{part}")) for part in ("train", "validation", "test")]
    assert sum(counts) == len(split) + 1


@pytest.mark.parametrize(("version", "name"), [("0.3", "recover")])
def test_validation_rows_that_are_not_from_the_test_file_are_not_tested_on(version, name, recipe):
    recipe.restore("averages")
    config = load(
        RecoverConfig, OUTPUT / "config.yaml", ["domain.test={kind: file, path: t.jsonl}"]
    )
    format_7_phases.adopt(Workspace(config))
    split = json.loads((OUTPUT / "data/split.json").read_text())
    assert split["domain"]["has_own_test"]
