"""What starts for an export, and which exports are left."""

import json
import re
from pathlib import Path

import pytest

from megadistill.config import read_tree
from megadistill.config.work import WorkConfig
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow import on_export
from megadistill.launch.workflow.on_export import ExportWatch, evaluation, export_watch, log_file
from megadistill.launch.workflow.shards import ShardFolder
from tests.launch.configs import make_config
from tests.launch.test_staged_work import FakeSlurm


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    empty = tmp_path / "bin"
    empty.mkdir()
    monkeypatch.setenv("PATH", str(empty))  # no Slurm there
    run = RunDir(tmp_path / "run")
    run.create(make_config())
    return run


def watch(run: RunDir, work: WorkConfig | None = None, keep: int = 2) -> ExportWatch:
    return ExportWatch(run=run, work=work, final=run.export, keep=keep)


def write_exports(run: RunDir, *steps: int) -> None:
    for step in steps:
        run.step_export(step).mkdir(parents=True)
        (run.step_export(step) / "config.json").write_text("{}")


def submitted(run: RunDir, step: int, *, done: bool) -> None:
    """As the work on an export looks in the files of its shards."""
    root = evaluation(run, run.step_export(step))
    shard = root / "shards" / "0123"
    shard.mkdir(parents=True)
    (root / "jobs.json").write_text(json.dumps({"shards": {"1": ["0123"]}}))
    if done:
        (shard / "done.json").write_text("{}")


def left(run: RunDir) -> list[int]:
    return sorted(int(path.name.removeprefix("step-")) for path in run.exports.iterdir())


def test_only_the_newest_exports_are_kept(run: RunDir) -> None:
    write_exports(run, 10, 20, 30, 40)
    (run.exports / ".step-000005.deleted").mkdir()  # a kill came between rename and deletion
    watch(run).look()
    assert left(run) == [30, 40]


def test_a_user_copy_of_an_export_is_not_deleted(run: RunDir) -> None:
    write_exports(run, 10, 20, 30)
    aside = run.exports / "step-000010-best"
    aside.mkdir()
    found = watch(run, WorkConfig(command="eval"))
    assert aside not in found.new_exports()
    found.delete_old()
    assert aside.is_dir()
    assert run.step_exports() == [run.step_export(20), run.step_export(30)]


def test_evaluated_exports_are_deleted_before_older_pending_ones(run: RunDir) -> None:
    write_exports(run, 10, 20, 30)
    for step in (10, 20, 30):
        submitted(run, step, done=step == 20)
    watch(run, WorkConfig(command="eval")).look()
    assert left(run) == [10, 30]
    assert not log_file(run).exists()


def test_a_step_that_is_exported_again_can_be_deleted_again(run: RunDir) -> None:
    write_exports(run, 10, 20, 30)
    half_deleted = run.exports / ".step-000010.deleted"
    half_deleted.mkdir()
    (half_deleted / "config.json").write_text("{}")
    watch(run).look()
    assert left(run) == [20, 30]


def test_extending_a_run_evaluates_the_new_export_without_repeating_the_old_one(
    run: RunDir,
) -> None:
    exports = watch(run, WorkConfig(command="eval"))
    run.export.mkdir()
    run.write_progress({"step": 3, "steps": 3, "done": True})
    assert exports.new_exports() == [run.export]
    submitted(run, 3, done=True)
    assert exports.new_exports() == []
    run.create(make_config(steps=5))
    assert exports.new_exports() == []
    run.export.mkdir()
    assert exports.new_exports() == [run.export]


@pytest.mark.integration
def test_an_export_is_evaluated_with_the_config_from_submission_time(
    run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeSlurm(monkeypatch)
    monkeypatch.setattr(on_export, "live_jobs", dict)
    (tmp_path / "eval.yaml").write_text('name: "1e-5"\n')
    work = {"command": "eval", "config": str(tmp_path / "eval.yaml")}
    run.create(make_config(checkpoint={"on_export": work}))
    assert on_export.submit_work(run, run.step_export(2)) == ["1"]
    (tmp_path / "eval.yaml").write_text("name: edited\n")
    (shard,) = (run.path / "evaluations/step-000002/shards").iterdir()
    _, config = ShardFolder(shard).read()["arguments"]["words"]
    assert read_tree(config) == {"name": "1e-5"}


def test_deleting_an_export_with_pending_work_is_logged(run: RunDir) -> None:
    write_exports(run, 10, 20, 30)
    for step in (10, 20, 30):
        submitted(run, step, done=False)
    watch(run, WorkConfig(command="eval")).look()
    assert left(run) == [20, 30]
    assert "step-000010: deleted" in log_file(run).read_text()


@pytest.mark.integration
def test_an_export_is_not_deleted_while_its_work_is_being_submitted(run: RunDir) -> None:
    write_exports(run, 10, 20)
    exports = watch(run, WorkConfig(command="eval"), keep=1)
    submitted(run, 20, done=True)
    exports.look()
    assert left(run) == [10]
    exports.finish(timeout_s=60)
    assert re.search("step-000010: not submitted.*sbatch", log_file(run).read_text())


@pytest.mark.integration
def test_missing_slurm_is_logged_once_per_export(run: RunDir) -> None:
    write_exports(run, 10)
    exports = watch(run, WorkConfig(command="eval"))
    exports.look()
    exports.finish(timeout_s=60)
    assert log_file(run).read_text().count("no sbatch") == 1
    assert not exports.is_at_work(run.step_export(10))


def test_polling_for_exports_is_rate_limited(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(on_export, "LOOK_EVERY_S", 3600)
    exports = watch(run, keep=1)
    exports.look()
    write_exports(run, 10, 20)
    exports.look()
    assert left(run) == [10, 20]
    exports.look(at_once=True)
    assert left(run) == [20]


def test_the_export_watcher_uses_the_configured_settings(tmp_path: Path) -> None:
    work = {"command": "eval", "config": "eval.yaml"}
    config = make_config(
        steps=20,
        checkpoint={"every": 5, "export_every": 10, "keep_exports": 3, "on_export": work},
    )
    run = RunDir(tmp_path)
    run.create(config)
    found = export_watch(run)
    assert (found.keep, found.work, found.final) == (3, config.checkpoint.on_export, run.export)
