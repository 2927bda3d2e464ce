"""Pipelines of toy shards, which run in the test's process. Slurm's queue is a dictionary here."""

import contextvars
import errno
import json
import os
import shutil
import signal
import threading
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from megadistill.commands.cli import main
from megadistill.common.utils.progress import ShardProgress
from megadistill.launch import slurm
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.stopping import STOPPED
from megadistill.launch.workflow import local, stages, status, submit
from megadistill.launch.workflow.driver import WorkflowDriver
from megadistill.launch.workflow.phase_records import PipelineRecord, job_seconds, remaining_s
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import MAY_WAIT, OUTPUT, ShardFolder, run_shard
from megadistill.launch.workflow.stages import add_job
from megadistill.recipes.scheduler import phases
from megadistill.recipes.scheduler.phases import Driver, Phase
from tests.launch.configs import make_config
from tests.launch.in_process import shards_in_process
from tests.launch.test_stages import ledger
from tests.recipes.scheduler.fake_pipeline import SHARED, items_stage, two_phases

ONE_JOB = SHARED.model_copy(update={"separate_jobs": False, "gpus_per_node": 1})
RUN_HERE = stages.ShardedStage.run_here
ALL_ITEMS = {"0 0": 1, "0 1": 1, "1 0": 1, "1 1": 1, "1 2": 1}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(local, "POLL_S", 0.01)
    monkeypatch.setattr("megadistill.launch.workflow.ownership.LOCK_WAIT_S", 0)
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.01)
    monkeypatch.setattr("megadistill.launch.workflow.shards.escape_log_messages", lambda: None)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    with shards_in_process([]):
        yield


def driver(root, cluster=None, **options):
    return Driver(root, "toy", ["recover", "config.yaml"], cluster, **options)


def one_phase(*members, side_by_side=1):
    yield Phase("Training", members, seconds=60, later_seconds=600, side_by_side=side_by_side)
    return "result"


def cli(capsys, *words):
    capsys.readouterr()
    with pytest.raises(SystemExit) as exited:
        main([str(word) for word in words])
    return exited.value.code, "".join(capsys.readouterr())


def gang(root, name, needs=(), **settings):
    config = make_config(name=name, runs_dir=str(root / "runs"), **{"device": "cpu"} | settings)
    return Gang(
        name=name,
        root=root / "stages" / name,
        needs=needs,
        config=config,
        run=RunDir.of(config),
        digest=name,
        job_name=name,
    )


def train_with(monkeypatch, work):
    """Replace the training process with `work`, which returns whether the run is done."""

    def train(self, stop, log):
        self.run.make_directories()
        self.run.write_progress({"step": 1})
        if work(self, stop, log):
            self.run.write_progress({"step": 3, "done": True})

    monkeypatch.setattr(Gang, "train", train)


def wait_until(condition):
    deadline = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def test_a_rerun_replays_the_phases_without_work_and_with_the_same_working_time(tmp_path, capsys):
    first = driver(tmp_path)
    assert first.run(two_phases(tmp_path, pause_s=0.02)) == 3
    assert first.spent_s() >= 0.06
    assert capsys.readouterr().out == "1. Counting (about 60 s)\n2. Counting on (about 10 min)\n"
    second = driver(tmp_path)
    assert second.run(two_phases(tmp_path)) == 3
    assert second.spent_s() == first.spent_s()
    assert capsys.readouterr().out == "1. Counting: done\n2. Counting on: done\n"
    assert ledger(tmp_path) == ALL_ITEMS


def test_the_working_time_during_a_replay_covers_only_the_phases_so_far(tmp_path):
    def times(running):
        seen = [running.spent_s()]
        for phase in two_phases(tmp_path):
            yield phase
            seen.append(running.spent_s())
        return seen

    first, second = driver(tmp_path), driver(tmp_path)
    seen = first.run(times(first))
    assert 0 == seen[0] < seen[1] < seen[2]
    assert second.run(times(second)) == seen


def test_runs_side_by_side_have_their_own_cores_and_precede_what_needs_them(tmp_path, monkeypatch):
    both = threading.Barrier(2, timeout=10)
    cores = {}
    a, b = gang(tmp_path, "a"), gang(tmp_path, "b")

    def work(stage, stop, log):
        if stage.needs:
            return a.is_done
        cores[stage.name] = os.sched_getaffinity(0)
        return both.wait() >= 0

    train_with(monkeypatch, work)
    available = os.sched_getaffinity(0)
    program = one_phase(a, gang(tmp_path, "c", needs=["a"]), b, side_by_side=2)
    assert driver(tmp_path).run(program) == "result"
    assert cores["a"] | cores["b"] == available == os.sched_getaffinity(0)
    assert cores["a"].isdisjoint(cores["b"]) or len(available) == 1


def test_runs_on_gpus_never_overlap(tmp_path, monkeypatch):
    alone = threading.Lock()

    def work(stage, stop, log):
        assert alone.acquire(blocking=False)
        time.sleep(0.03)
        alone.release()
        return True

    train_with(monkeypatch, work)
    runs = [gang(tmp_path, name, device="cuda", cluster={"gpus_per_node": 2}) for name in "ab"]
    assert driver(tmp_path).run(one_phase(*runs, side_by_side=2)) == "result"


def test_a_failure_shows_the_error_and_its_log_and_nothing_else_starts(
    tmp_path, monkeypatch, capsys
):
    train_with(monkeypatch, lambda stage, stop, log: log.write("student.path: not found\n") < 0)
    with pytest.raises(ValueError, match=r"stages/a/stage\.log:\nstudent\.path: not found"):
        driver(tmp_path).run(one_phase(gang(tmp_path, "a"), items_stage(tmp_path, 0)))
    assert not ledger(tmp_path)
    assert "student.path" not in capsys.readouterr().out
    code, text = cli(capsys, "status", tmp_path, "--watch")
    assert code == 2
    assert "student.path: not found" in text
    assert "megadistill recover config.yaml" in text


def test_progress_has_the_step_and_the_eta_and_each_step_and_warning_appears_once(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(status, "REPORT_S", 0)
    alarm = SimpleNamespace(kind="domain", branch="d", is_active=True, summary="Warning: worse")
    reads = []

    def read_alarms(run):
        reads.append(run.read_progress().step)
        return [alarm]

    train_with(monkeypatch, lambda *_: wait_until(lambda: reads.count(1) > 2) is None)
    driver(tmp_path, read_alarms=read_alarms).run(one_phase(gang(tmp_path, "a")))
    text = capsys.readouterr().out
    assert text.count("Training: step 1 of 3; ") == 1
    assert "ETA 10 min" in text
    assert text.count("a: Warning: worse") == 1


def test_progress_says_starting_before_the_first_step(tmp_path, monkeypatch):
    shown = []

    def work(stage, stop, log):
        stage.run.write_progress({"step": 0})
        shown.append(PipelineRecord.read(tmp_path).phases[-1].progress())
        return True

    train_with(monkeypatch, work)
    driver(tmp_path).run(one_phase(gang(tmp_path, "a")))
    assert shown == [(0, "starting")]


@pytest.mark.parametrize("how", ["Ctrl-C", "cancel"])
def test_stopping_waits_for_the_save_and_a_rerun_resumes(tmp_path, monkeypatch, how):
    def work(stage, stop, log):
        if how == "cancel":
            assert status.cancel(tmp_path) == ([], True)
        else:
            os.kill(os.getpid(), signal.SIGINT)
        wait_until(lambda: stop.reason is not None)
        time.sleep(0.05)
        (tmp_path / "saved").touch()

    train_with(monkeypatch, work)
    with pytest.raises(KeyboardInterrupt):
        driver(tmp_path).run(one_phase(gang(tmp_path, "a")))
    assert (tmp_path / "saved").exists()
    train_with(monkeypatch, lambda *_: True)
    again = driver(tmp_path)
    assert again.run(one_phase(gang(tmp_path, "a"))) == "result"
    assert again.spent_s() > 0.05


def test_a_second_driver_is_rejected_and_status_shows_the_first(tmp_path, capsys):
    def program():
        yield from one_phase(items_stage(tmp_path, 0))
        with pytest.raises(ValueError, match=f"{tmp_path}: another process"):
            contextvars.Context().run(driver(tmp_path).run, two_phases(tmp_path))
        return cli(capsys, "status", tmp_path)

    code, text = driver(tmp_path).run(program())
    assert code == 0
    assert "ETA 10 min" in text


def test_status_of_a_finished_pipeline_lists_its_phases_and_its_report(tmp_path, capsys):
    (tmp_path / "config.yaml").write_text("specialist: model\n")
    driver(tmp_path).run(two_phases(tmp_path))
    for options in [], ["--watch"]:
        code, text = cli(capsys, "status", tmp_path, *options)
        assert code == 0
        assert "2. Counting on" in text
        assert text.count("1 of 1") == 2
        assert str(tmp_path / "report.html") in text
    assert "nothing to cancel" in cli(capsys, "cancel", tmp_path)[1]


def test_redoing_a_deleted_stage_keeps_the_time_of_later_phases(tmp_path):
    driver(tmp_path).run(two_phases(tmp_path))
    later_s = PipelineRecord.read(tmp_path).phases[1].spent_s
    shutil.rmtree(tmp_path / "runs" / "0")
    assert driver(tmp_path).run(two_phases(tmp_path)) == 3
    assert ledger(tmp_path) == ALL_ITEMS | {"0 0": 2, "0 1": 2}
    assert PipelineRecord.read(tmp_path).phases[1].spent_s == later_s


def test_the_eta_follows_the_estimate_at_first_and_the_observed_pace_later():
    assert remaining_s(100, spent_s=30, fraction=0.01) == 70
    assert remaining_s(100, spent_s=150, fraction=0.5) == 150
    assert remaining_s(100, spent_s=500, fraction=0) > 0


def test_a_phase_of_one_stage_shows_the_progress_that_its_shards_report(tmp_path):
    stage = items_stage(tmp_path, 0, items=2)
    driver(tmp_path).run(one_phase(stage))
    (phase,) = PipelineRecord.read(tmp_path).phases
    assert phase.progress() == (1.0, "1 of 1 shards done")
    ShardProgress(3, 30, "blocks").write(stage.outputs[0])
    assert phase.progress() == (0.1, "3 of 30 blocks done")
    (record,) = phase.stages
    second = ShardFolder(record.root / "shards" / "second").output
    second.mkdir(parents=True)
    ShardProgress(5, 20, "blocks").write(second)
    three = replace(record, keys=(*record.keys, "second", "not begun"))
    assert replace(phase, stages=(three,)).progress() == (0.1, "8 of 80 blocks done")


def test_the_working_time_of_jobs_leaves_out_the_queue(tmp_path):
    def finished(name, spans, needs=()):
        for index, (start, end) in enumerate(spans):
            file = tmp_path / name / "shards" / str(index) / "done.json"
            file.parent.mkdir(parents=True)
            file.write_text(json.dumps({"seconds": end - start}))
            os.utime(file, (end, end))
        keys = tuple(map(str, range(len(spans))))
        return stages.StageRecord(name=name, root=tmp_path / name, keys=keys, needs=needs)

    first = finished("a", [(100, 110), (105, 120), (500, 510)])
    beside = finished("b", [(900, 925)])
    after = finished("c", [(2000, 2007)], needs=("a",))
    assert job_seconds([first, beside, after]) == 20 + 10 + 7


@pytest.fixture
def queue(monkeypatch):
    """Job ID -> shard directories. The jobs stay pending until the test removes them."""
    jobs = {}
    numbers = iter(range(1, 100))

    def submit_array(executor, stage, folders):
        job = str(next(numbers))
        jobs[job] = [folder.path for folder in folders]
        add_job(stage.root, job, [folder.path.name for folder in folders])
        return job

    def submit_task(executor, function, root, shard, *_):
        job = str(next(numbers))
        jobs[job] = [Path(shard)]
        return SimpleNamespace(job_id=job)

    def live_jobs(*_):
        return dict.fromkeys(jobs, "PENDING")

    def scancel(_command, *ids):
        for job in ids:
            del jobs[job]

    monkeypatch.setattr(stages, "submit_array", submit_array)
    monkeypatch.setattr(stages, "warn_if_gpus_are_required", lambda *_: None)
    monkeypatch.setattr(slurm, "submit_task", submit_task)
    monkeypatch.setattr(slurm, "live_jobs", live_jobs)
    monkeypatch.setattr(slurm, "describe_pending", lambda _: [])
    monkeypatch.setattr(submit, "complaint_of", scancel)
    return jobs


def continue_in(shard, root, cluster=SHARED, program=two_phases):
    """Run the pipeline as the job of this shard would."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(OUTPUT, str(shard / "output"))
        patch.setenv(MAY_WAIT, "1")
        patch.setenv("SLURM_JOB_ID", "99")
        return driver(root, cluster).run(program(root))


def test_a_rerun_submits_nothing_twice_and_only_what_was_canceled(tmp_path, queue, capsys):
    for _ in range(2):
        assert driver(tmp_path, SHARED).run(two_phases(tmp_path)) is None
        assert list(queue) == ["1", "2"]
    run_shard(*queue.pop("1"))
    assert continue_in(*queue.pop("2"), tmp_path) is None
    assert "(queued)" in cli(capsys, "status", tmp_path)[1]
    assert "jobs 4, 3" in cli(capsys, "cancel", tmp_path)[1]
    assert driver(tmp_path, SHARED).run(two_phases(tmp_path)) is None
    run_shard(*queue.pop("5"))
    assert continue_in(*queue.pop("6"), tmp_path) == 3
    assert not queue
    assert ledger(tmp_path) == ALL_ITEMS


def test_the_next_job_does_not_resubmit_a_stage_that_ended_unfinished(tmp_path, queue):
    driver(tmp_path, SHARED).run(two_phases(tmp_path))
    del queue["1"]
    with pytest.raises(ValueError, match="stage items"):
        continue_in(*queue.pop("2"), tmp_path)
    assert not queue


def test_a_next_job_that_starts_early_waits_again(tmp_path, queue):
    driver(tmp_path, SHARED).run(two_phases(tmp_path))
    assert continue_in(*queue.pop("2"), tmp_path) is None
    assert list(queue) == ["1", "3"]


def test_as_a_stage_of_a_campaign_the_pipeline_requeues_its_own_job(tmp_path, queue):
    shard = ShardFolder(tmp_path / "campaign")
    shard.path.mkdir()
    root = tmp_path / "out"
    for job in "12":
        with pytest.raises(SystemExit, match=str(STOPPED)):
            continue_in(shard.path, root)
        assert shard.waits()[0] == list(queue) == [job]
        run_shard(*queue.pop(job))
    queue["99"] = []
    assert status.WorkflowState.of(root).is_queued
    assert continue_in(shard.path, root) == 3


def test_waiting_returns_the_result_and_an_interrupted_wait_leaves_a_job(
    tmp_path, queue, monkeypatch
):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    def work(*_, **__):
        run_shard(*queue.pop(min(queue)))

    monkeypatch.setattr(status.ProgressPrinter, "update", interrupt)
    with pytest.raises(KeyboardInterrupt):
        driver(tmp_path, SHARED).run(two_phases(tmp_path), wait=True)
    assert "next-phase" in queue.pop("2")[0].parts
    monkeypatch.setattr(status.ProgressPrinter, "update", work)
    assert driver(tmp_path, SHARED).run(two_phases(tmp_path), wait=True) == 3
    assert not queue


def test_queued_separate_jobs_finish_their_phase_and_one_job_does_the_rest(tmp_path, queue):
    """Version 0.3 submitted separate jobs, but its stored config does not say so."""
    driver(tmp_path, SHARED).run(two_phases(tmp_path))
    driver(tmp_path, ONE_JOB).run(two_phases(tmp_path))
    assert list(queue) == ["1", "2"]
    run_shard(*queue.pop("1"))
    assert continue_in(*queue.pop("2"), tmp_path, ONE_JOB) is None
    assert [shard.parents[1].name for (shard,) in queue.values()] == ["allocation"]
    assert status.cancel(tmp_path) == (["3"], False)


def test_a_campaign_waits_for_the_one_job_and_does_not_submit_it_again(tmp_path, queue, capsys):
    shard = ShardFolder(tmp_path / "campaign")
    shard.path.mkdir()
    root = tmp_path / "out"
    with pytest.raises(SystemExit, match=str(STOPPED)):
        continue_in(shard.path, root, ONE_JOB)
    assert shard.waits()[0] == list(queue) == ["1"]
    assert "allocation queued 1" in " ".join(cli(capsys, "status", root)[1].split())
    queue.clear()
    with pytest.raises(ValueError, match="stages/allocation"):
        continue_in(shard.path, root, ONE_JOB)
    assert not queue


def test_work_without_phases_can_be_canceled_and_watched_too(tmp_path, monkeypatch, capsys):
    members = [gang(tmp_path, "a"), items_stage(tmp_path, 0)]
    write_plan(tmp_path, members)
    plain = WorkflowDriver(tmp_path, "toy")

    def work(stage, stop, log):
        assert cli(capsys, "cancel", tmp_path)[0] == 0
        wait_until(lambda: stop.reason is not None)

    train_with(monkeypatch, work)
    with pytest.raises(KeyboardInterrupt), plain.driving():
        plain.run_here(members)
    assert not ledger(tmp_path)
    assert cli(capsys, "status", tmp_path, "--watch")[0] == 2
    train_with(monkeypatch, lambda *_: True)
    with plain.driving():
        assert plain.run_here(members)
    assert cli(capsys, "status", tmp_path, "--watch")[0] == 0


def test_status_lists_a_phase_that_needed_no_stage(tmp_path, capsys):
    driver(tmp_path).run(one_phase())
    _, printed = cli(capsys, "status", tmp_path)
    assert any("1. Training" in line and "done" in line for line in printed.splitlines())


@pytest.fixture
def real_processes():
    """Run shards in their own processes, whose failures are recorded."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stages.ShardedStage, "run_here", RUN_HERE)
        yield


def tolerant_phases(root, *others):
    """Continue after a stage that fails once, and return whether it has worked."""
    has_worked = True
    try:
        yield Phase(
            "Trying", [items_stage(root, 0, fail_once_after=1), *others], 60, 60, may_fail=True
        )
    except phases.StageFailedError:
        has_worked = False
    yield Phase("Counting on", [items_stage(root, 1)], 60, 0)
    return has_worked


@pytest.mark.integration
@pytest.mark.usefixtures("real_processes")
def test_a_program_may_continue_after_a_failure_which_a_rerun_retries(tmp_path):
    other = items_stage(tmp_path, 2, name="other")
    assert driver(tmp_path).run(tolerant_phases(tmp_path, other)) is False
    assert other.is_done
    assert status.WorkflowState.of(tmp_path).is_finished
    assert driver(tmp_path).run(tolerant_phases(tmp_path, other)) is True
    assert set(ledger(tmp_path).values()) == {1}


@pytest.mark.integration
@pytest.mark.usefixtures("real_processes")
def test_jobs_replay_a_failure_and_only_the_user_submits_it_again(tmp_path, queue):
    driver(tmp_path, SHARED).run(tolerant_phases(tmp_path))
    del queue["1"]
    items_stage(tmp_path, 0, fail_once_after=1).run_here()
    assert continue_in(*queue.pop("2"), tmp_path, program=tolerant_phases) is None
    driver(tmp_path, SHARED).run(tolerant_phases(tmp_path))  # The next phase is still queued.
    assert list(queue) == ["3", "4"]
    run_shard(*queue.pop("3"))
    assert continue_in(*queue.pop("4"), tmp_path, program=tolerant_phases) is False
    assert driver(tmp_path, SHARED).run(tolerant_phases(tmp_path)) is None
    run_shard(*queue.pop("5"))
    assert continue_in(*queue.pop("6"), tmp_path, program=tolerant_phases) is True


def test_a_canceled_job_is_not_a_failure_to_continue_after(tmp_path, queue):
    driver(tmp_path, SHARED).run(tolerant_phases(tmp_path))
    del queue["1"]
    with pytest.raises(ValueError, match="canceled"):
        continue_in(*queue.pop("2"), tmp_path, program=tolerant_phases)
    assert not queue


@pytest.mark.integration
@pytest.mark.usefixtures("real_processes")
def test_a_canceled_pipeline_does_not_continue_after_its_stopped_stage(tmp_path, monkeypatch):
    train_with(monkeypatch, lambda *_: not status.cancel(tmp_path))
    with pytest.raises(KeyboardInterrupt):
        driver(tmp_path).run(tolerant_phases(tmp_path, gang(tmp_path, "a")))
    assert [phase.failure for phase in PipelineRecord.read(tmp_path).phases] == [""]


def test_a_finished_pipeline_is_still_done_after_a_move(tmp_path, capsys):
    root = tmp_path / "old"
    root.mkdir()
    driver(root).run(two_phases(root))
    code, text = cli(capsys, "status", root.rename(tmp_path / "new"))
    assert code == 0
    assert text.split().count("done") == 2
    assert "stopped" not in text


def test_there_is_no_eta_until_the_later_phases_are_planned(tmp_path, queue):
    def unplanned():
        yield Phase("Looking", [items_stage(tmp_path, 2)], seconds=60, later_seconds=None)

    driver(tmp_path, SHARED).run(unplanned())
    line = PipelineRecord.read(tmp_path).progress_line()
    assert "elapsed" in line
    assert "ETA" not in line


def test_status_names_a_full_disk(tmp_path, queue, monkeypatch):
    driver(tmp_path, ONE_JOB).run(two_phases(tmp_path))
    queue.clear()
    assert not list(status.WorkflowState.of(tmp_path).errors())
    monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: Path("/dev/full").open("wb"))  # noqa: SIM115
    (error,) = status.WorkflowState.of(tmp_path).errors()
    assert os.strerror(errno.ENOSPC) in error


@pytest.mark.parametrize("cluster", [ONE_JOB, SHARED])
def test_a_rerun_does_not_take_a_canceled_job_for_queued_work(tmp_path, queue, cluster):
    driver(tmp_path, cluster).run(two_phases(tmp_path))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slurm, "settled_jobs", lambda *_: {"1": "COMPLETING"})
        assert driver(tmp_path, cluster).run(two_phases(tmp_path)) is None  # It may be requeuing.
        status.cancel(tmp_path)
        with pytest.raises(ValueError, match="Job 1 "):
            driver(tmp_path, cluster).run(two_phases(tmp_path))
    assert not queue
    driver(tmp_path, cluster).run(two_phases(tmp_path))
    assert queue
