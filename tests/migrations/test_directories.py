"""The configs and directories of every release open, and resume without redoing finished work."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

from megadistill.common.metrics import read_metrics
from megadistill.config import KINDS, ConfigError, RunConfig, kind_of, load, read_tree
from megadistill.config.core_yaml import write_yaml
from megadistill.inference.blocks import read_rows_of
from megadistill.launch.rundir import MAY_CHANGE, RunDir, changed_settings, damaged_files
from megadistill.launch.workflow.status import WorkflowState
from megadistill.migrations.directories.upgrade import read_plan
from megadistill.migrations.settings.changed_defaults import with_begun_defaults
from tests.migrations import examples
from tests.migrations.support import (
    HERE,
    STOPPED_RUNS,
    ScriptedEndpoint,
    contents,
    run_cli,
    upgrade_config,
)
from tests.tiers import in_tiers

pytestmark = pytest.mark.integration

only_0_1 = pytest.mark.parametrize("version", ["0.1"])


@pytest.fixture
def endpoint():
    with ScriptedEndpoint() as server:
        yield server


def refine(endpoint, overrides=""):
    return run_cli(f"refine refine.yaml models.strong.base_url={endpoint.url} {overrides}")


def evaluate(endpoint, overrides=""):
    urls = f"systems.remote.base_url={endpoint.url} models.judge.base_url={endpoint.url}"
    return run_cli(f"eval eval.yaml {urls} {overrides}")


def results(work):
    """Return file -> the answers and scores in it, for every result of the evaluation."""
    columns = ("item", "sample", "messages", "written", "value", "replies")
    files = sorted(work.glob("runs/eval/results/*/*.parquet"))
    return {file: [[row[name] for name in columns] for row in read_rows_of(file)] for file in files}


def losses(file):
    rows = read_metrics(file)
    return [value for row in rows if row["step"] for value in (row["loss"], row["grad_norm"])]


def logged_names(run):
    """List the metrics of a run's last two steps, and the columns of its last rollout log."""
    names = {name for row in read_metrics(run.metrics_file)[-2:] for name in row}
    rollouts = run.rollout_file(4)
    return names | set(pd.read_parquet(rollouts) if rollouts.exists() else ())


@pytest.fixture
def shipped(work):
    """Upgrades the configs that the release shipped."""
    for file in work.glob("configs/**/*.yaml"):
        upgrade_config(file)


def test_every_shipped_config_loads(shipped):
    files = sorted(Path("configs").rglob("[!_]*.yaml"))
    assert len(files) > 30
    for file in files:
        load(KINDS[kind_of(file)], file)


def test_a_run_of_a_shipped_config_can_be_resumed_with_that_config(shipped):
    """This fails when a default changes and `changed_defaults` does not list it."""
    stored = json.loads(Path("resolved_configs.json").read_text())
    assert len(stored) > 10
    for file, text in stored.items():
        Path("stored.yaml").write_text(text)
        upgrade_config(Path("stored.yaml"))
        begun = load(RunConfig, "stored.yaml")
        changes = changed_settings(begun, with_begun_defaults(load(RunConfig, file), begun))
        assert {key: c for key, c in changes.items() if not key.startswith(MAY_CHANGE)} == {}, file


def test_a_finished_run_opens_and_is_not_trained_again(work, capsys):
    run = RunDir(work / "runs" / "camopd")
    before = contents(run.path)
    assert run.has_done(load(RunConfig, "camopd.yaml"))
    assert [step for step, _ in run.whole_checkpoints()] == [2, 4]
    assert damaged_files(run.checkpoint(4)) == []
    assert run_cli("status runs/camopd") == 0
    assert "4 of 4" in capsys.readouterr().out
    assert run_cli("train camopd.yaml") == 0
    assert contents(run.path) == before
    assert run_cli("report runs/camopd") == 0
    final_kl = read_metrics(run.metrics_file)[-1]["heldout/general/forward_kl"]
    assert f"{final_kl:.4f}" in capsys.readouterr().out


@pytest.mark.integration
@pytest.mark.megatron
@pytest.mark.parametrize(
    ("version", "name"),
    [
        pytest.param("0.1", "camopd", marks=pytest.mark.vllm),
        ("0.2", "sft"),
        pytest.param("0.3", "sft", marks=pytest.mark.extended),
        pytest.param("0.4", "sft", marks=pytest.mark.extended),
        pytest.param("0.5", "camopd", marks=[pytest.mark.vllm, pytest.mark.extended]),
        pytest.param("0.6", "camopd", marks=[pytest.mark.vllm, pytest.mark.extended]),
        pytest.param("0.7", "camopd", marks=[pytest.mark.vllm, pytest.mark.extended]),
        pytest.param("0.8", "camopd", marks=pytest.mark.vllm),
    ],
)
def test_an_interrupted_run_continues_as_the_release_would_have(work, name):
    run = RunDir(work / "runs" / name)
    expected = losses(run.metrics_file)
    first_rows = [row for row in read_metrics(run.metrics_file) if row["step"] <= 2]
    names = logged_names(run)
    shutil.rmtree(run.checkpoint(4))
    shutil.rmtree(run.export)
    run.write_progress({"step": 3, "steps": 4, "done": False})
    subprocess.run([sys.executable, "-m", "megadistill", "train", f"{name}.yaml"], check=True)
    assert run.read_progress().done
    assert read_metrics(run.metrics_file)[: len(first_rows)] == first_rows
    assert losses(run.metrics_file) == pytest.approx(expected, rel=1e-3)
    assert (run.path / "FORMAT").exists()
    assert names - logged_names(run) == set()
    for code in examples.of_kind("rollout log") if name == "camopd" else ():
        path = re.search(r'read_parquet\("(.+?)"', code)[1]
        Path(path).parent.mkdir(parents=True)
        shutil.copy(run.rollout_file(4), path)
        assert set(examples.run(code)["rollouts"]["branch"]) == {"general"}


@pytest.mark.megatron
@pytest.mark.parametrize("version", in_tiers(STOPPED_RUNS, extended=["0.5", "0.6"]))
def test_a_run_that_was_stopped_with_ctrl_c_continues_as_the_release_did(version, work):
    run = RunDir(work / "runs" / "stopped")
    first_rows = read_metrics(run.metrics_file)
    assert 0 < run.read_progress().step < run.load_config().steps
    command = [sys.executable, "-m", "megadistill", *STOPPED_RUNS[version], "checkpoint.every=30"]
    subprocess.run(command, check=True)
    assert run.read_progress().done
    assert read_metrics(run.metrics_file)[: len(first_rows)] == first_rows
    expected = losses(work / "resumed_metrics.jsonl")
    assert losses(run.metrics_file) == pytest.approx(expected, rel=1e-3)


def test_a_refinement_gives_the_same_result_without_any_model(work, started, endpoint):
    root = work / "runs" / "refine"
    files = [root / "refined.jsonl", root / "report" / "refinement.json"]
    expected = [file.read_text() for file in files]
    assert '"fused"' in expected[0]
    for file in files:
        file.unlink()
    assert refine(endpoint) == 0
    assert [file.read_text() for file in files] == expected
    assert endpoint.prompts == []
    started.clear()
    assert refine(endpoint) == 0
    assert started == []


def test_an_interrupted_refinement_fuses_only_the_missing_rows(work, started, endpoint):
    root = work / "runs" / "refine"
    expected = (root / "refined.jsonl").read_text()
    (shard,) = root.glob("stages/fusion/shards/*")
    lost = shard / "output" / "block-000001.parquet"
    num_lost = len(read_rows_of(lost))
    lost.unlink()
    (shard / "done.json").unlink()
    assert refine(endpoint, "diagnose=null") == 0
    assert len(endpoint.prompts) == 2 * num_lost  # One request fuses and one judges.
    assert (root / "refined.jsonl").read_text() == expected


@only_0_1
@pytest.mark.parametrize("override", ["fusion.temperature=0.1", "models.strong.model=other"])
def test_fusions_with_other_settings_are_not_reused(work, started, endpoint, override):
    fused = (work / "runs" / "refine" / "refined.jsonl").read_text().count('"fused"')
    assert refine(endpoint, f"diagnose=null {override}") == 0
    assert len(endpoint.prompts) == 2 * fused


@only_0_1
@pytest.mark.parametrize(
    ("command", "changed"),
    [
        (refine, "models/general"),
        (refine, "models/encoder"),
        (evaluate, "models/domain"),
        (evaluate, "models/general"),
    ],
)
def test_the_results_of_a_model_that_has_changed_are_not_reused(
    work, started, endpoint, command, changed
):
    (work / changed / "README.md").write_text("changed")
    with pytest.raises(pytest.fail.Exception, match="done again"):
        command(endpoint)


@only_0_1
def test_a_model_is_recognized_by_the_hash_that_0_1_gave_it(work, started, endpoint, monkeypatch):
    """Real weights are large enough for the two versions to hash them differently."""
    monkeypatch.setattr("megadistill.common.utils.hashing.WHOLE_BYTES", 5000)
    assert refine(endpoint) == 0
    assert evaluate(endpoint) == 0
    assert endpoint.prompts == []


def test_an_evaluation_gives_the_same_results_without_any_model(work, started, endpoint):
    expected = results(work)
    assert len(expected) == 5
    assert run_cli("eval compare runs/eval/results/local runs/eval/results/remote") == 0
    shutil.rmtree(work / "runs" / "eval" / "results")
    assert evaluate(endpoint) == 0
    assert results(work) == expected
    assert endpoint.prompts == []
    started.clear()
    assert evaluate(endpoint) == 0
    assert started == []


def test_livebench_is_not_run_again(work, started, endpoint, monkeypatch):
    monkeypatch.setattr("megadistill.evaluate.external.copy_code", pytest.fail)
    shutil.rmtree(work / "runs" / "livebench" / "results")
    assert run_cli(f"eval livebench.yaml systems.remote.base_url={endpoint.url}") == 0
    (row,) = read_rows_of(work / "runs/livebench/results/remote/livebench.parquet")
    assert row["value"] == 0.5


@only_0_1
def test_another_judge_gets_the_stored_answers(work, started, endpoint):
    assert evaluate(endpoint, "models.judge.model=other") == 0
    assert endpoint.prompts
    assert all("<decision>" in prompt for prompt in endpoint.prompts)


@only_0_1
def test_only_a_question_that_has_changed_is_asked_again(work, started, endpoint):
    file = work / "choices.jsonl"
    file.write_text(file.read_text().replace('"question": "', '"question": "changed ', 1))
    tree = read_tree("eval.yaml")
    del tree["systems"]["local"], tree["heldout_metrics"]
    Path("eval.yaml").write_text(json.dumps(tree))
    assert evaluate(endpoint) == 0
    (prompt,) = endpoint.prompts
    assert "changed" in prompt


def statuses(root):
    return [state.status for state in WorkflowState.of(root, read=read_plan).states()]


def test_a_campaign_is_shown_and_resumed_without_running_a_stage(work, started):
    root = Path(HERE, "runs", "campaign")
    before = contents(work / "runs")
    assert statuses(root) == ["done"] * 3
    assert run_cli("status runs/campaign") == 0
    assert run_cli("cancel runs/campaign") == 0
    assert contents(work / "runs") == before
    for line in ("campaign resume runs/campaign --local", "campaign campaign.yaml --local"):
        assert run_cli(line) == 0
        assert statuses(root) == ["done"] * 3
    assert started == []


def test_a_campaign_runs_only_its_unfinished_stage(work, started):
    (done_file,) = work.glob("runs/campaign/stages/more/shards/*/done.json")
    done_file.unlink()
    (work / "prepared" / "more.jsonl").unlink()
    assert run_cli("campaign campaign.yaml --local") == 0
    assert started == ["more"]
    assert (work / "prepared" / "more.jsonl").exists()


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("choices.jsonl", "q1", "q99"),
        ("prepare.yaml", "count: 4", "count: 5"),
        ("sft.yaml", "0.01", "0.02"),
    ],
)
def test_a_campaign_still_rejects_a_run_whose_inputs_have_changed(
    work, started, capsys, file, old, new
):
    (work / file).write_text((work / file).read_text().replace(old, new))
    assert run_cli("campaign campaign.yaml --local") == 2
    assert "stages.train: " in capsys.readouterr().err


@pytest.mark.parametrize("version", ["0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8"])
def test_a_study_is_resumed_without_training(work, started):
    assert run_cli("study study.yaml --local") == 0
    assert started == []
    assert list(work.glob("runs/study/report/*.html"))


@only_0_1
@pytest.mark.parametrize(
    "override",
    ["cluster.time_minutes=5", "optimizer.warmup_steps=100", "checkpoint.export_every=100"],
)
def test_a_run_opens_with_settings_that_only_0_1_accepted(work, override):
    stored = (file.parent for file in sorted(work.glob("runs/*/metrics.jsonl")))
    run = next(run for run in map(RunDir, stored) if run.read_progress().done)
    text = write_yaml(read_tree(run.config_file, [override]))
    run.config_file.write_text(text)
    assert run_cli(f"status {run.path}") == 0
    assert run_cli(f"train {run.path}") == 0

    Path("config.yaml").write_text(text)
    if "warmup_steps" in override:
        assert run.look_at_config().optimizer.warmup_steps == 100
        assert load(RunConfig, "config.yaml").optimizer.warmup_steps < 100
        return
    with pytest.raises(ConfigError, match=override.partition("=")[0].partition(".")[0]):
        load(RunConfig, "config.yaml")
