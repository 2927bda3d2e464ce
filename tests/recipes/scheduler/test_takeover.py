"""A restarted job ends its earlier start, which Slurm could not reach."""

import json
import signal
import subprocess
import sys
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from megadistill.common.utils.locks import held_lock
from megadistill.launch.runtime import node, takeover
from megadistill.launch.runtime.stopping import STOPPED, StopRequest
from megadistill.launch.runtime.takeover import take_over
from megadistill.launch.workflow import stages
from megadistill.recipes.scheduler.allocation import job
from tests.launch.configs import write_config
from tests.launch.test_node import ROOT, is_alive, wait_until
from tests.recipes.scheduler.test_allocation import CONTEXT, stage_with

pytestmark = pytest.mark.integration

NODE = """
import sys
from megadistill.launch.runtime import takeover
from megadistill.launch.runtime.node import NodeContext, run_node
from tests.launch.fake_node import QUICK, fake_command

takeover.POLL_S = 0.05
restarts = sys.argv[2]
context = NodeContext(
    node=0, num_nodes=1, hosts=("a",), launch_id=restarts, job_id="7", restarts=int(restarts)
)
sys.exit(run_node(sys.argv[1], context=context, command=fake_command, timeouts=QUICK))
"""


def test_a_restart_ends_the_earlier_start_with_its_roles_and_finishes_the_run(tmp_path):
    command = [sys.executable, "-c", NODE, write_config(tmp_path)]
    run = tmp_path / "runs" / "launch"
    (run / "parts").mkdir(parents=True)
    (run / "parts" / "trainer-0").write_text("serve")
    earlier = subprocess.Popen([*command, "0"], cwd=ROOT)
    try:
        log = run / "logs" / "trainer-0.0.log"
        wait_until(lambda: log.exists() and "plays serve" in log.read_text())
        (run / "parts" / "trainer-0").write_text("work 1")
        subprocess.run([*command, "1"], cwd=ROOT, check=True)
        assert earlier.wait() == STOPPED
    finally:
        earlier.kill()
    trainer = json.loads((run / "logs" / "seen-trainer-0.0.json").read_text())["pid"]
    wait_until(lambda: not is_alive(trainer))


def test_only_a_new_and_higher_count_of_the_same_job_ends_a_node(tmp_path, monkeypatch):
    exits = []
    reads = []
    read_count = takeover._read_count

    def counting(file):
        reads.append(read_count(file))
        return reads[-1]

    def is_ended_by(job_id, count):
        (tmp_path / f"job-{job_id}.restarts").write_text(str(count))
        before = len(reads)
        wait_until(lambda: len(reads) > before + 2)
        return bool(exits)

    monkeypatch.setattr(takeover, "POLL_S", 0.001)
    monkeypatch.setattr(takeover, "_read_count", counting)
    monkeypatch.setattr(takeover, "os", SimpleNamespace(_exit=exits.append))
    (tmp_path / "job-7.restarts").write_text("5")  # A wiped cluster had a job with this ID.
    others = set(threading.enumerate())
    with take_over(tmp_path, "7", 1, StopRequest(), leads=False):
        (watcher,) = set(threading.enumerate()) - others
        assert not any(is_ended_by(*case) for case in [(8, 2), (7, 0), (7, 1)])
        assert is_ended_by(7, 2)
    watcher.join()  # It must not reach the real `os._exit`.


@pytest.fixture
def requeued(monkeypatch):
    """The jobs that were requeued. Slurm's warning arrives in the first pause of a takeover."""
    jobs = []
    signals = [signal.SIGUSR1]  # A second pause fails.
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: signal.raise_signal(signals.pop()))
    monkeypatch.setattr(takeover, "time", clock)
    for module in (node, job, stages):
        monkeypatch.setattr(module, "requeue", lambda job_id, *_: jobs.append(job_id))
    return jobs


def test_a_run_that_is_stopped_while_it_waits_requeues_and_ends_its_other_nodes(
    tmp_path, monkeypatch, requeued
):
    exits = []
    monkeypatch.setattr(takeover, "POLL_S", 0.001)
    monkeypatch.setattr(takeover, "os", SimpleNamespace(_exit=exits.append))
    config = write_config(tmp_path, parallel={"dp": 2})
    control = tmp_path / "runs" / "launch" / "control"
    control.mkdir(parents=True)
    others = set(threading.enumerate())
    with (
        held_lock(control / "job-7.lock"),
        held_lock(control / "lock"),
        take_over(control, "7", 1, StopRequest(), leads=False),
    ):
        (follower,) = set(threading.enumerate()) - others
        assert node.run_node(config, context=replace(CONTEXT, restarts=1)) == STOPPED
        wait_until(lambda: exits)
    follower.join()
    assert requeued == ["7"]
    assert not (control / "launch.json").exists()


@pytest.mark.parametrize("kind", ["pipeline", "array"])
def test_a_shards_job_that_is_stopped_while_it_waits_requeues(
    tmp_path, monkeypatch, requeued, kind
):
    (shard,) = stage_with(tmp_path, 0).prepare(afresh=True)[0]
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    monkeypatch.setattr(job, "slurm_context", lambda: replace(CONTEXT, restarts=1))
    monkeypatch.setattr("os._exit", sys.exit)
    tasks = {
        "pipeline": lambda: job.allocation_task(tmp_path, shard.path, 0, 1.0, max_attempts=3),
        "array": lambda: stages.run_array_task([str(shard.path)], tries=1),
    }
    with (
        held_lock(shard.path / "job-7.lock"),
        held_lock(shard.path / "lock"),
        pytest.raises(SystemExit, match=str(STOPPED)),
    ):
        tasks[kind]()
    assert requeued == ["7"]
    assert not list(shard.path.glob("try-*.log"))
