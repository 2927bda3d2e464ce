"""Stopping, canceling and watching a workflow. Slurm's queue is a dictionary here."""

import errno
import os
import signal
import time
from pathlib import Path

import pytest

from megadistill.commands.cli import main
from megadistill.launch import slurm
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow import local, stages, status, submit
from megadistill.launch.workflow.driver import WorkflowDriver
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import run_shard
from tests.launch.configs import make_config
from tests.launch.in_process import shards_in_process
from tests.launch.test_staged_work import CLUSTER, make_work, run
from tests.launch.test_stages import items_shard, ledger, stage


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(local, "POLL_S", 0.01)
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.01)
    monkeypatch.setattr("megadistill.launch.workflow.shards.escape_log_messages", lambda: None)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    with shards_in_process([]):
        yield


def cli(capsys, *words):
    capsys.readouterr()
    with pytest.raises(SystemExit) as exited:
        main([str(word) for word in words])
    return exited.value.code, "".join(capsys.readouterr())


def gang(root, name, **settings):
    config = make_config(name=name, runs_dir=str(root / "runs"), **{"device": "cpu"} | settings)
    return Gang(
        name=name,
        root=root / "stages" / name,
        needs=(),
        config=config,
        run=RunDir.of(config),
        digest=name,
        job_name=name,
    )


def train_with(monkeypatch, work):
    """Replace the training process with `work`, which returns whether the run is done."""

    def train(self, stop):
        self.run.make_directories()
        self.run.write_progress({"step": 1})
        if work(stop):
            self.run.write_progress({"step": 3, "done": True})

    monkeypatch.setattr(Gang, "train", train)


def wait_for(stop):
    deadline = time.monotonic() + 10
    while stop.reason is None:
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.mark.parametrize("how", ["Ctrl-C", "cancel"])
def test_stopping_waits_for_the_save_and_a_rerun_resumes(tmp_path, monkeypatch, capsys, how):
    members = [gang(tmp_path, "a"), stage(tmp_path, [items_shard(tmp_path, 0)])]
    write_plan(tmp_path, members)
    driver = WorkflowDriver(tmp_path, "toy")

    def work(stop):
        if how == "cancel":
            assert status.cancel(tmp_path) == ([], True)
        else:
            os.kill(os.getpid(), signal.SIGINT)
        wait_for(stop)
        time.sleep(0.05)
        (tmp_path / "saved").touch()

    train_with(monkeypatch, work)
    with pytest.raises(KeyboardInterrupt), driver.driving():
        driver.run_here(members)
    assert (tmp_path / "saved").exists()
    assert not ledger(tmp_path)
    assert cli(capsys, "status", tmp_path, "--watch")[0] == 2

    train_with(monkeypatch, lambda _: True)
    with driver.driving():
        assert driver.run_here(members)
    assert cli(capsys, "status", tmp_path, "--watch")[0] == 0
    assert "nothing to cancel" in cli(capsys, "cancel", tmp_path)[1]


def test_an_error_while_polling_stops_the_stages_and_is_raised(tmp_path, monkeypatch):
    def poll(_):
        raise OSError("Stale file handle")

    train_with(monkeypatch, wait_for)
    members = [gang(tmp_path, "a"), stage(tmp_path, [items_shard(tmp_path, 0)])]
    with pytest.raises(OSError, match="Stale"):
        local.run_stages(members, poll)
    assert not ledger(tmp_path)


@pytest.fixture
def queue(monkeypatch):
    """Job ID -> shard directories. The jobs stay pending until the test removes them."""
    jobs = {}
    numbers = iter(range(1, 100))

    def submit_array(executor, stage, folders):
        job = str(next(numbers))
        jobs[job] = [folder.path for folder in folders]
        stages.add_job(stage.root, job, [folder.path.name for folder in folders])
        return job

    def scancel(_command, *ids):
        for job in ids:
            del jobs[job]

    monkeypatch.setattr(stages, "submit_array", submit_array)
    monkeypatch.setattr(stages, "batch_executor", lambda *_: None)
    monkeypatch.setattr(stages, "warn_if_gpus_are_required", lambda *_: None)
    monkeypatch.setattr(slurm, "live_jobs", lambda *_: dict.fromkeys(jobs, "PENDING"))
    monkeypatch.setattr(slurm, "describe_pending", lambda _: [])
    monkeypatch.setattr(submit, "complaint_of", scancel)
    return jobs


def run_first_job(queue):
    for shard in queue.pop(min(queue)):
        run_shard(shard)


def queued_stages(queue):
    return [shards[0].parents[1].name for shards in queue.values()]


def test_a_rerun_submits_only_what_was_canceled(tmp_path, queue, capsys):
    run(work := make_work(tmp_path, CLUSTER))
    run_first_job(queue)
    assert "queued" in cli(capsys, "status", work.root)[1]
    assert cli(capsys, "cancel", work.root)[0] == 0
    assert not queue
    run(make_work(tmp_path, CLUSTER))
    assert queued_stages(queue) == ["sum", "apart", "result"]


def test_waiting_returns_the_result_and_an_interrupted_wait_leaves_a_job(
    tmp_path, queue, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(slurm.QueueWait, "pause", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run(make_work(tmp_path, CLUSTER), wait=True)
    assert queued_stages(queue) == ["items", "sum", "apart", "result"]
    del queue["4"]
    monkeypatch.setattr(slurm.QueueWait, "pause", lambda *_: run_first_job(queue))
    assert run(make_work(tmp_path, CLUSTER), wait=True) == "6"
    assert not queue


def test_status_names_a_full_disk(tmp_path, queue, monkeypatch):
    run(work := make_work(tmp_path, CLUSTER))
    queue.clear()
    assert not list(status.WorkflowState.of(work.root).errors())
    monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: Path("/dev/full").open("wb"))  # noqa: SIM115
    (error,) = status.WorkflowState.of(work.root).errors()
    assert os.strerror(errno.ENOSPC) in error


def test_a_rerun_does_not_take_a_canceled_job_for_queued_work(tmp_path, queue):
    run(work := make_work(tmp_path, CLUSTER))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slurm, "settled_jobs", lambda *_: {"1": "COMPLETING"})
        run(make_work(tmp_path, CLUSTER))  # It may be requeuing.
        status.cancel(work.root)
        with pytest.raises(ValueError, match="Job 1 "):
            run(make_work(tmp_path, CLUSTER))
    assert not queue
    run(make_work(tmp_path, CLUSTER))
    assert queue
