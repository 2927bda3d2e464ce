import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from megadistill.launch.runtime import processes
from megadistill.launch.runtime.processes import LogFollower, Processes

pytestmark = pytest.mark.integration

SLEEP = [sys.executable, "-S", "-c", "import time; print('up', flush=True); time.sleep(600)"]


def test_roles_and_the_guard_ignore_slurm_signals_even_during_startup(
    tmp_path: Path,
) -> None:
    processes = Processes()
    processes.start("engine-0", SLEEP, os.environ, tmp_path / "log")
    assert processes._guard is not None
    for pid in (processes._guard.pid, processes.running["engine-0"].pid):
        os.kill(pid, signal.SIGUSR1)
        os.kill(pid, signal.SIGTERM)
    assert processes.next_exit(0.5) is None
    assert processes._guard.poll() is None
    processes.end(grace_s=10)
    assert not processes.running
    processes.close()


def test_cpu_affinity_is_set_before_a_role_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, every = tmp_path / "log", os.sched_getaffinity(0)
    command = [sys.executable, "-S", "-c", "import os; print(*os.sched_getaffinity(0))"]

    class Overtaken(subprocess.Popen[bytes]):
        """The role has ended before the one who started it runs again."""

        def __init__(self, words: list[str], **options: Any) -> None:
            super().__init__(words, **options)
            if words == command:
                os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)

    monkeypatch.setattr(subprocess, "Popen", Overtaken)
    running = Processes()
    running.start("trainer-0", command, os.environ, log, [max(every)])
    running.end(grace_s=10)
    running.close()
    assert log.read_text() == f"{max(every)}\n"
    assert os.sched_getaffinity(0) == every


def test_the_leak_report_of_tritons_bindings_does_not_hide_the_error(tmp_path: Path) -> None:
    report = [
        "nanobind: leaked 513 functions!",
        *[' - leaked function "set_attr"'] * processes.TAIL_LINES,
        " - ... skipped remainder",
        "nanobind: this is likely caused by a reference counting issue in the binding code.",
        "See https://nanobind.readthedocs.io/en/latest/refleaks.html",
    ]
    log = tmp_path / "engine.log"
    log.write_text("\n".join(["[rank0]: TypeError: no", *report]))
    assert processes.last_lines(log) == ["[rank0]: TypeError: no"]


def test_exits_are_reported_in_order_with_the_log_tail(tmp_path: Path) -> None:
    processes = Processes()
    go = tmp_path / "go"
    for name, awaited in (("late", go), ("early", tmp_path)):
        code = f"until [ -e {awaited} ]; do sleep 0.02; done; printf 'a\\nb\\nc\\n'; exit 5"
        processes.start(name, ["sh", "-c", code], os.environ, tmp_path / name)
    exits = [processes.next_exit(20)]
    go.touch()
    exits.append(processes.next_exit(20))
    processes.close()
    assert [exited.name for exited in exits if exited] == ["early", "late"]
    assert exits[0] is not None
    assert re.fullmatch("early .*exit code 5", exits[0].describe())
    assert exits[0].tail() == "a\nb\nc"


def test_a_log_is_followed_as_it_grows(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = tmp_path / "log"
    log.write_text("one\n")
    follower = LogFollower(log)
    follower.copy()
    with log.open("a") as stream:
        stream.write("[warning from megatron] apex is missing\ntwo\n")
    follower.copy()
    follower.copy()
    assert capsys.readouterr().out == "one\ntwo\n"


def test_a_role_stopped_after_a_peer_failure_dumps_its_stack(tmp_path: Path) -> None:
    log, stacks = tmp_path / "log", tmp_path / "stacks"
    code = (
        "import pathlib, time\n"
        "from megadistill.launch.runtime.processes import answer_with_stacks\n"
        "def wait_for_the_others(): time.sleep(600)\n"
        f"answer_with_stacks(pathlib.Path({str(stacks)!r}))\n"
        "print('up', flush=True)\n"
        "wait_for_the_others()\n"
    )
    processes = Processes()
    processes.start("trainer-0", [sys.executable, "-c", code], os.environ, log)
    processes.start("engine-0", SLEEP, os.environ, tmp_path / "engine")  # knows no such question
    while "up" not in log.read_text():
        time.sleep(0.02)
    processes.end(grace_s=10, ask_stacks=True)
    processes.close()
    assert "in wait_for_the_others" in stacks.read_text()


def test_a_process_that_survives_sigkill_is_abandoned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    running = Processes()
    running.start("engine-0", SLEEP, os.environ, tmp_path / "log")
    process = running.running["engine-0"]
    with monkeypatch.context() as patch:  # as one that is stuck in a driver
        patch.setattr(processes, "kill_group", lambda *_: None)
        patch.setattr(processes, "UNKILLABLE_S", 0.1)
        running.end(grace_s=0.1)
    assert re.search("engine-0: .* 0 s .*SIGKILL", capsys.readouterr().out)
    process.kill()
    assert running.next_exit(10) is None
    process.wait()
    running.close()


PREEMPTED = """
import multiprocessing, os, signal, time
from multiprocessing.shared_memory import SharedMemory

def worker():
    time.sleep(120)
    print("the exit waited for a worker")

def work(*_):
    SharedMemory(create=True, size=8).unlink()  # vLLM does this for tensor parallelism.
    multiprocessing.get_context("fork").Process(target=worker, daemon=True).start()
    os.kill(os.getpid(), signal.SIGTERM)
    print("survived")

os.kill(os.getpid(), signal.SIGTERM)
"""
ENTRY_POINTS = {
    "engine": "from megadistill.inference.rollout import vllm_server as m; m.serve = work; m.main(['.'])",
    "teacher": "from megadistill.inference.rollout import teacher_server as m; m.serve = work; m.main(['.'])",
    "shard": "from megadistill.migrations.directories import upgrade; upgrade.run_shard = work\n"
    "from megadistill.commands.cli.internal import shard; shard('.')",
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_a_role_that_creates_shared_memory_survives_sigterm_and_can_exit(name):
    with processes.slurm_signals_blocked():
        output = subprocess.check_output([sys.executable, "-c", PREEMPTED + ENTRY_POINTS[name]])
    assert output == b"survived\n"
