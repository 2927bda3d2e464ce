"""No cleanup loses a file that the user has added, or deletes anything through a link."""

import json
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from megadistill.commands.cli.convert import claim_target, claimed
from megadistill.common.utils.atomic import atomic_directory, move_directory, remove_incomplete
from megadistill.common.utils.user_files import discard
from megadistill.config import dump
from megadistill.evaluate.study import figures
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime import trial
from megadistill.launch.workflow.on_export import ExportWatch
from megadistill.launch.workflow.shards import OUTPUT
from tests.helpers.planted import assert_planted, plant
from tests.helpers.tiny import camopd_tree, make_config
from tests.launch.test_rundir import write_checkpoint


@pytest.fixture
def run(tmp_path):
    run = RunDir(tmp_path / "run")
    run.create(make_config())
    run.metrics_file.touch()
    return run


@pytest.fixture
def outside(tmp_path):
    """A directory that links point to, and that must not change."""
    folder = tmp_path / "outside"
    plant(folder, "config.json")
    yield folder
    assert list(folder.iterdir()) == [folder / "config.json"]
    assert_planted(folder, "config.json")


def names(directory):
    return sorted(entry.name for entry in directory.iterdir())


def write_model(directory):
    directory.mkdir(parents=True)
    for name in ("config.json", "model.safetensors"):
        (directory / name).write_text("ours")
    return directory


def test_discard_keeps_links_and_foreign_files_under_an_unused_name(tmp_path, outside, caplog):
    plant(tmp_path / "a", "ours", "deep/mine", ".nfs0001")
    plant(tmp_path / "a.kept-1", "deep/mine")
    (tmp_path / "a/link").symlink_to("../outside")
    discard(tmp_path / "a", lambda name: name != "deep/mine")
    assert names(tmp_path) == ["a.kept-1", "a.kept-2", "outside"]
    assert names(tmp_path / "a.kept-2") == ["deep", "link"]
    assert_planted(tmp_path / "a.kept-2", "deep/mine")
    assert (tmp_path / "a.kept-2/link").samefile(outside)
    assert "a.kept-2" in caplog.text


@pytest.mark.parametrize(
    "drop",
    [
        lambda run: run.drop_old_checkpoints(keep=1),
        lambda run: run.drop_later_checkpoints(0),
        lambda run: [run.new_checkpoint(step).rmdir() for step in (1, 2)],
    ],
)
def test_deleting_checkpoints_spares_the_users_files(run, outside, drop):
    plant(write_checkpoint(run, 1), "hf/config.json")
    run.checkpoint(2).symlink_to(outside)
    plant(run.path / "checkpoints/step-3", "mine")
    write_checkpoint(run, 4)
    drop(run)
    assert not run.checkpoint(1).exists()
    assert names(run.path / "checkpoints/step-000001.kept-1") == ["hf"]
    assert_planted(run.path / "checkpoints/step-000001.kept-1", "hf/config.json")
    assert next(run.path.glob("checkpoints/step-000002*")).samefile(outside)
    assert_planted(next(run.path.glob("checkpoints/step-3*")), "mine")


def test_pruning_exports_spares_added_and_edited_files(run, outside):
    added = ["model-int4.safetensors", "model.gguf", "notes.txt", "scores.json"]
    plant(write_model(run.step_export(1)), *added)  # Version 0.3 kept no record.
    for name in ("model-00001-of-00002.safetensors", "tokenizer_config.json", "merges.txt"):
        (run.step_export(1) / name).write_text("ours")
    run.record_export(write_model(run.step_export(2)))
    plant(run.step_export(2), "scores.json", "config.json")
    run.step_export(3).symlink_to(outside)
    plant(run.exports, ".mine.deleted/a")
    for step in (4, 5):
        run.record_export(write_model(run.step_export(step)))
    ExportWatch(run=run, work=None, final=run.export, keep=1).delete_old()
    assert run.step_exports() == [run.step_export(3), run.step_export(5)]
    kept = {folder.name: names(folder) for folder in run.exports.glob("*.kept-*")}
    assert kept == {
        "step-000001.kept-1": added,
        "step-000002.kept-1": ["config.json", "scores.json"],
    }
    assert_planted(run.exports, ".mine.deleted/a")


def test_the_record_of_a_final_export_follows_it_when_the_run_is_extended(run):
    run.record_export(write_model(run.export))
    plant(run.export, "scores.json")
    run.write_progress({"step": 4, "steps": 4, "done": True})
    run.create(make_config(camopd_tree(steps=9)))
    is_ours = run.exported_files(run.step_export(4))
    assert (is_ours("config.json"), is_ours("scores.json")) == (True, False)


@pytest.mark.parametrize("step", [2, 4])
def test_extending_a_run_does_not_take_a_foreign_export_dir(run, outside, step):
    run.write_progress({"step": step, "steps": 4})
    run.create(make_config(camopd_tree(steps=9, checkpoint={"export_dir": str(outside)})))
    assert run.step_exports() == []


def test_moving_onto_an_existing_directory_deletes_only_what_it_has_too(tmp_path):
    plant(write_model(tmp_path / "source"), "notes.txt", "config.json")
    move_directory(tmp_path / "source", write_model(tmp_path / "target"))
    assert names(tmp_path) == ["source.kept-1", "target"]
    assert names(tmp_path / "source.kept-1") == ["config.json", "notes.txt"]


def test_an_atomic_directory_does_not_take_the_place_of_a_link(tmp_path, outside):
    (tmp_path / "model").symlink_to(outside)
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / ".model.0123abcd.tmp").symlink_to(outside)
    with pytest.raises(ValueError, match="dangling"):
        atomic_directory(tmp_path / "dangling").__enter__()
    with atomic_directory(tmp_path / "model", replace=True):
        remove_incomplete(tmp_path)
    assert (tmp_path / "model.kept-1").samefile(outside)


def test_a_study_deletes_only_what_its_run_wrote(run, outside, tmp_path):
    run.write_progress({"done": True})
    write_checkpoint(run, 1).rename(run.path / "checkpoints/best")
    write_checkpoint(run, 2)
    plant(write_model(run.export), "model.gguf")
    run.exports.symlink_to(outside)
    write_model(run.weights / "version-000001")
    run.rollout_file(1).touch()
    plant(run.path / "rollouts", "analysis.ipynb")
    plant(tmp_path / "saved/one", "config.yaml")
    done = SimpleNamespace(status="done")
    stage = SimpleNamespace(name="one", run=run.path, digest="x", state=lambda _: done)
    figures.keep(stage, tmp_path / "saved")
    assert [name for name in figures.HEAVY if (run.path / name).exists()] == [
        "exports",
        "checkpoints",
    ]
    assert names(run.path / "checkpoints") == ["best"]
    assert names(run.path / "export.kept-1") == ["model.gguf"]
    assert names(run.path / "rollouts.kept-1") == ["analysis.ipynb"]
    assert (tmp_path / "saved/one/config.yaml.kept-1").read_text() == "my config.yaml"


def test_a_new_profile_replaces_only_the_old_profile(tmp_path, monkeypatch):
    @contextmanager
    def profiled(file, settings, folder):
        run = RunDir(folder / "trial")
        run.profile.parent.mkdir(parents=True)
        run.profile.write_text("new")
        yield SimpleNamespace(run=run, until=lambda _: None)

    monkeypatch.setattr(trial, "trial", profiled)
    config = make_config(camopd_tree(runs_dir=str(tmp_path)))
    (tmp_path / "run.yaml").write_text(dump(config))
    plant(tmp_path / f"{config.name}.profile", "summary.txt", "notes.txt")
    assert trial.record_steps(tmp_path / "run.yaml", [], 1).read_text() == "new"
    assert names(tmp_path / f"{config.name}.profile.kept-1") == ["notes.txt"]


@pytest.fixture
def target(tmp_path, monkeypatch):
    """The target of a conversion that runs as a campaign's stage."""
    (tmp_path / "stage").mkdir()
    monkeypatch.setenv(OUTPUT, str(tmp_path / "stage/shards/key/output"))
    return tmp_path / "merged"


def test_a_stage_that_converts_again_deletes_only_its_unchanged_files(target):
    for _ in range(2):
        with claimed(str(target)):
            write_model(target)
    assert names(target.parent) == ["merged", "stage"]
    plant(target, "notes.txt", "config.json")
    assert claim_target(str(target)) == str(target)
    assert not target.exists()
    assert names(target.with_name("merged.kept-1")) == ["config.json", "notes.txt"]


def test_a_directory_made_after_a_conversion_failed_is_not_the_stages(target):
    with pytest.raises(json.JSONDecodeError), claimed(str(target)):
        json.loads("a damaged source")
    plant(target, "config.json", "model.safetensors")
    claim_target(str(target))
    assert_planted(target.with_name("merged.kept-1"), "config.json", "model.safetensors")


def test_a_stage_leaves_a_link_at_its_target(target, outside):
    claim_target(str(target))
    target.symlink_to(outside)
    claim_target(str(target))
    assert target.is_symlink()
