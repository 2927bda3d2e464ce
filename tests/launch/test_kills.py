"""What the next start finds after a kill, a lost machine, or a second submission, between any two lines."""

import errno
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from megadistill.common.utils.atomic import link_or_copy
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime import attempts, node_context
from megadistill.launch.runtime.attempt_log import close_attempts, read_ended
from megadistill.launch.runtime.heartbeats import attempt_directory
from megadistill.launch.runtime.node_context import requeue
from megadistill.launch.workflow import stages, submit
from megadistill.launch.workflow.shards import run_shard
from tests.launch.configs import make_config, settings
from tests.launch.test_campaign import write_campaign
from tests.launch.test_staged_work import CLUSTER, FakeSlurm, make_work
from tests.launch.test_staged_work import run as run_work
from tests.launch.test_stages import ROOT, items_shard, ledger, stage
from tests.launch.test_submit import make_command


def test_a_run_starts_despite_empty_attempt_files_after_a_power_failure(tmp_path: Path) -> None:
    """Heartbeats are not flushed: after a power failure the name may be there without the content."""
    config = make_config(runs_dir=str(tmp_path))
    run = RunDir.of(config)
    run.create(config)
    directory = attempt_directory(run, run.begin_attempt())
    directory.mkdir()
    (directory / "node-1.json").touch()
    (directory / "ended.json").touch()
    close_attempts(run, run.begin_attempt())
    assert read_ended(run)[0].status == "interrupted"


@pytest.mark.integration
def test_concurrent_calls_submit_each_job_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slurm = FakeSlurm(monkeypatch)

    def slowly(*words: Any) -> str:
        time.sleep(0.2)  # as sbatch
        return slurm.submit(*words)

    monkeypatch.setattr(stages, "submit_array", slowly)
    monkeypatch.setattr("megadistill.launch.workflow.ownership.LOCK_WAIT_S", 60)
    with ThreadPoolExecutor(2) as calls:
        said = list(calls.map(run_work, [make_work(tmp_path, CLUSTER) for _ in range(2)]))
    assert [name for name, _ in slurm.dependencies()] == [
        *("sums-items", "sums-sum", "sums-apart"),
        "sums-result",
    ]
    assert said[0] == said[1]


@pytest.mark.integration
def test_a_job_is_recovered_if_submission_dies_before_recording_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_command(tmp_path, "sbatch", f'echo x >>{tmp_path}/asked; echo "Submitted batch job 7"')
    make_command(tmp_path, "squeue", 'echo "7 7 PENDING"')
    for name in ("srun", "sacct", "scontrol", "sacctmgr"):
        make_command(tmp_path, name, "exit 0")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    some = stage(tmp_path, [items_shard(tmp_path, part) for part in range(2)])

    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(stages, "add_job", full)
        with pytest.raises(OSError, match="No space"):
            submit.submit_stages([some])
    assert submit.submit_stages([some]) == {"items": ["7"]}
    assert (tmp_path / "asked").read_text() == "x\n"


@pytest.mark.integration
def test_a_held_job_is_released_when_the_controller_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    away = "slurm_suspend error: Unable to contact slurm controller (connect failure)"
    body = f"""echo "$*" >>{tmp_path}/asked
    if [[ $1 != requeuehold && ! -e {tmp_path}/$1 ]]; then touch {tmp_path}/$1; echo "{away}" >&2; exit 1; fi"""
    make_command(tmp_path, "scontrol", body)
    make_command(tmp_path, "squeue", 'echo "RUNNING 1:00:00"')
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(node_context, "REQUEUE_EVERY_S", 0.01)
    assert requeue("9", behind=["7"]) is None
    asked = (tmp_path / "asked").read_text().splitlines()
    assert asked == [
        "requeuehold 9",
        *["update JobId=9 Dependency=afterany:7"] * 2,
        *["release 9"] * 2,
    ]


ORPHANS = """
import os, signal, sys
from pathlib import Path
from megadistill.launch.runtime.processes import Processes
from megadistill.launch.workflow.shards import ShardFolder, Worker
Processes._tell_guard = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
Worker(slots=1, tries=1).work([ShardFolder(Path(sys.argv[1]))])
"""


@pytest.mark.integration
def test_a_shard_waits_for_the_orphan_of_a_killed_worker(tmp_path: Path) -> None:
    """Killed right after it had started a shard, before the guard knew of that."""
    shard = items_shard(tmp_path, 0, pause_s=1.0)
    some = stage(tmp_path, [shard])
    some.prepare(afresh=True)
    (folder,) = some.folders.values()
    killed = subprocess.run(
        [sys.executable, "-c", ORPHANS, str(folder.path)], cwd=ROOT, check=False
    )
    assert killed.returncode == -signal.SIGKILL
    deadline = time.monotonic() + 120
    while not folder.is_running():
        assert time.monotonic() < deadline
        time.sleep(0.02)
    run_shard(folder.path)
    assert ledger(tmp_path) == {f"0 {item}": 1 for item in range(3)}


LOCAL_RUN = """
import sys
from pathlib import Path
from megadistill.launch.workflow.campaign import Campaign
sys.executable = sys.argv[2]
Campaign.load(sys.argv[1]).run_here()
"""


@pytest.mark.integration
def test_a_killed_campaign_leaves_no_active_run_that_blocks_a_restart(
    tmp_path: Path,
) -> None:
    tree = settings(runs_dir=str(tmp_path / "runs"))
    (tmp_path / "train.yaml").write_text(yaml.safe_dump(tree))
    stage = {"command": "train", "config": str(tmp_path / "train.yaml")}
    campaign = write_campaign(tmp_path, stages={"train": stage})
    (tmp_path / "runs/small/stages/train").mkdir(parents=True)
    make_command(
        tmp_path,
        "python",
        f'[[ $1 == -m ]] || exec {sys.executable} "$@"\necho $$ >{tmp_path}/pid; exec sleep 90',
    )
    command = [sys.executable, "-c", LOCAL_RUN, str(campaign), str(tmp_path / "python")]
    with subprocess.Popen(command, cwd=ROOT) as process:
        deadline = time.monotonic() + 120
        while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
            assert time.monotonic() < deadline
            time.sleep(0.02)
        time.sleep(1)  # until the guard has been told
        process.kill()
    pid = int((tmp_path / "pid").read_text())
    deadline = time.monotonic() + 60
    while Path(f"/proc/{pid}").exists():
        assert time.monotonic() < deadline, "the run is still at work"
        time.sleep(0.1)


def test_dependent_stages_wait_for_resubmitted_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An array of which a task has failed ends badly, and Slurm cancels what was to follow it."""
    slurm = FakeSlurm(monkeypatch)

    def scancel(_: str, *jobs: str) -> None:
        for job in jobs:
            del slurm.live[job]

    monkeypatch.setattr(submit, "complaint_of", scancel)
    some = make_work(tmp_path, CLUSTER).stages
    submit.submit_stages(some)
    (failed, _) = some[0].folders.values()
    line = json.dumps({"what": "it", "log": "try-0.log", "detail": "all is lost"})
    failed.failures_file.write_text(f"{line}\n" * 2)  # the other shard is still at work
    jobs = submit.submit_stages(make_work(tmp_path, CLUSTER).stages)
    followed = dict(slurm.dependencies())
    assert followed["sums-items"] == "afterany:1"
    assert "afterok:1" not in followed["sums-sum"]
    assert jobs["sum"] == ["5"]


def test_the_newest_job_is_found_despite_clock_differences(
    tmp_path: Path,
) -> None:
    """The hour before the end of summer time comes twice, and login nodes may have other time zones."""
    for folder, job in (("20261025-025900-aaaaaa", "7"), ("20261025-020100-bbbbbb", "8")):
        (tmp_path / "jobs" / folder).mkdir(parents=True)
        (tmp_path / "jobs" / folder / f"{job}_submitted.pkl").touch()
        time.sleep(0.01)
    assert attempts._newest_job(RunDir(tmp_path)) == (8, False)


def test_relinking_a_file_leaves_no_temporary_files(tmp_path: Path) -> None:
    (tmp_path / "made").write_text("1")
    (tmp_path / "results").mkdir()
    for _ in range(2):
        link_or_copy(tmp_path / "made", tmp_path / "results" / "made")
    assert [path.name for path in (tmp_path / "results").iterdir()] == ["made"]
