"""A study of which only the `results_dir` is left accepts what an earlier release saved there."""

import json
import shutil
from pathlib import Path

import pytest

from megadistill.config import RunConfig, load
from megadistill.evaluate.study import evaluations, figures
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.directories.saved_results import open_study
from megadistill.migrations.files.migration import migrate
from tests.helpers.tiny import camopd_tree, raft_tree

pytestmark = pytest.mark.integration

REPOSITORY = Path(__file__).parents[2]
OLD_RAFT = {"teacher_prompt_style": "chat", "balance": "ema", "weight": 1.0}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def study_of(run, args=(), **changes):
    Path("run.yaml").write_text(json.dumps(run))
    tree = {"name": "old", "methods": {"m": ["run.yaml", *args]}, "seeds": [0]}
    Path("study.yaml").write_text(json.dumps(tree | {"results_dir": "./saved"} | changes))
    return open_study("study.yaml")


def save(run, digest, **algorithm):
    """Write the results of a finished run as 0.7 saved them."""
    Path("run.yaml").write_text(json.dumps(run))
    config = load(RunConfig, "run.yaml", ["data.split=content"]).model_dump(mode="json")
    config["algorithm"] |= algorithm
    (saved := Path("saved/m-s0")).mkdir(parents=True)
    (saved / "config.yaml").write_text(json.dumps(config))
    (saved / "metrics.jsonl").touch()
    (saved / "progress.json").write_text('{"step": 4, "steps": 4, "done": true}')
    (saved / "submitted.json").write_text(json.dumps({"digest": digest}))


def restore(study):
    """Copy the saved results into the study's directory, and return whether its run is done."""
    study.campaign.begin()
    (run,) = study.runs
    figures.restore(run.record, Path("saved"))
    return run.is_done


@pytest.mark.parametrize(
    ("settings", "digest"),  # Release 0.7 computed the digests in this file.
    [
        ({}, "b116f7367934e5b7"),
        ({"balance": "ema", "teacher_prompt_style": "chat"}, "b116f7367934e5b7"),
        ({"balance": "fixed"}, "ed370c9557488cb6"),
        ({"balance": "fixed", "weight": 1.0}, "ed370c9557488cb6"),
        ({"teacher_prompt_style": "raw"}, "f5cad447aa06d854"),
    ],
)
def test_a_raft_run_is_hashed_with_the_defaults_that_it_had(settings, digest):
    save(raft_tree(), digest, **OLD_RAFT | settings)
    args = [f"algorithm.{name}={value}" for name, value in settings.items()]
    for _ in range(2):  # The second pass finds the restored run.
        assert restore(study_of(raft_tree(), args))
    migrate(Path("runs/old/runs/m-s0"))
    shutil.rmtree("saved")
    figures.keep(study_of(raft_tree(), args).runs[0].record, Path("saved"))
    shutil.rmtree("runs")
    assert restore(study_of(raft_tree(), args))


@pytest.mark.parametrize("change", ["algorithm.balance=fixed", "algorithm.top_k=7"])
def test_a_raft_run_with_other_settings_is_refused(change):
    save(raft_tree(), "b116f7367934e5b7", **OLD_RAFT)
    with pytest.raises(ValueError, match=r"m-s0: .*different inputs"):
        restore(study_of(raft_tree(), [change]))


def test_a_run_that_kept_its_graphs_is_accepted():
    save(camopd_tree(), "1e686e2ab05fdf5d", selection="kept_graph")
    for _ in range(2):
        assert restore(study_of(camopd_tree()))
    assert RunDir(Path("runs/old/runs/m-s0")).load_config().algorithm.selection == "scored"


def downloads(*names):
    return {name: {"command": "download", "args": [f"org/{name}"]} for name in names}


@pytest.mark.parametrize(
    "digest",
    [
        pytest.param("92dd6eaf8bbb1361", id="both were prepare-model"),
        pytest.param("2e396f390ce4702a", id="one was prepare-model"),
        pytest.param("4f8f974b4e2cb543", id="both were download"),
    ],
)
def test_a_shared_stage_is_hashed_with_the_command_that_it_had(digest):
    save(camopd_tree(), digest)
    with pytest.raises(ValueError, match=r"m-s0: .*different inputs"):
        restore(study_of(camopd_tree(), before=downloads("a", "c")))
    study = study_of(camopd_tree(), before=downloads("a", "b"))
    assert restore(study)
    assert study.campaign.commands()["a"] == [["download", "org/a"]]
    shutil.rmtree("saved")
    assert Campaign.load(study.root).plans["m-s0"].digest == digest


def test_saved_scores_alone_show_which_command_a_shared_stage_had():
    Path("eval.yaml").write_text("benchmarks: {ifeval: {}, gsm8k: {}}")
    (file := Path("saved/scores/eval-base.json")).parent.mkdir(parents=True)
    file.write_text(json.dumps({"digest": "96b1ca17b983476c", "rows": None, "benchmarks": {}}))
    evaluation = {"config": "eval.yaml", "models": {"base": "org/a"}, "trade": ["ifeval", "gsm8k"]}
    study = study_of(camopd_tree(), before=downloads("a"), evaluation=evaluation)
    study.campaign.begin()
    evaluations.restore(study.config, study.campaign)
    assert study.campaign.stages["eval-base"].is_done


def test_the_shipped_study_skips_its_saved_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(REPOSITORY)
    study = open_study("configs/studies/long_answers.yaml", [f"runs_dir={tmp_path}"])
    assert all(figures.has_saved_results(run.record, study.config.kept) for run in study.runs)
