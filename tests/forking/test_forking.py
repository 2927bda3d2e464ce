"""To its parent, a forked command looks like one that started cold."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from importlib.util import find_spec

import psutil
import pytest

from megadistill.launch.runtime.processes import pinned, slurm_signals_blocked
from tests.e2e.local_slurm import shared_cluster
from tests.forking.broker import running_broker
from tests.forking.preloads import MODULES, SHARDS
from tests.forking.processes import working_process
from tests.forking.proxy import ADDRESS, COLD

pytestmark = pytest.mark.integration

COMMAND = (sys.executable, "-m", "tests.forking.example", "an argument")


@pytest.fixture(scope="module", autouse=True)
def _own_broker():
    with running_broker() as address, pytest.MonkeyPatch.context() as patch:
        patch.setenv(ADDRESS, address)
        yield


@contextmanager
def started(**options):
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(COMMAND, text=True, **streams, **options) as process:
        yield process, json.loads(process.stdout.readline())


def describe(**options):
    with started(**options) as (_, description):
        return description


def test_a_fork_inherits_the_same_state_as_a_cold_process(tmp_path, monkeypatch):
    first = describe()
    monkeypatch.setenv("RANK", "3")
    with slurm_signals_blocked(), pinned([min(os.sched_getaffinity(0))]):
        forked = describe(cwd=tmp_path, umask=0o27)
        monkeypatch.setenv(COLD, "tests")
        cold = describe(cwd=tmp_path, umask=0o27)
    assert (forked["is_preloaded"], cold["is_preloaded"]) == (True, False)
    assert forked["inherited"] == cold["inherited"]
    assert forked["random"] != first["random"]


def test_a_variable_that_is_read_at_startup_gets_its_own_server(tmp_path, monkeypatch):
    describe()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    forked = describe()
    assert forked["is_preloaded"]
    assert str(tmp_path) in forked["inherited"]["path"]


@pytest.mark.parametrize(
    ("line", "code", "last_error"),
    [
        ("pass", 0, []),
        ("sys.exit(7)", 7, []),
        ("raise ValueError('wrong')", 1, ["ValueError: wrong"]),
        ("signal.raise_signal(signal.SIGKILL)", -signal.SIGKILL, []),
    ],
)
def test_the_proxy_exits_as_the_fork_did(line, code, last_error):
    with started() as (process, forked):
        _, errors = process.communicate(line)
    assert forked["is_preloaded"]
    assert (process.returncode, errors.splitlines()[-1:]) == (code, last_error)


def test_a_fork_that_skips_its_teardown_loses_no_output(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    line = (
        "import gc; from megadistill.common.utils.own_process import _flush_files; "
        "log = open('log', 'w'); log.write('one'); print('two'); "
        "gc.freeze(); _flush_files(); os._exit(0)"
    )
    with started(cwd=tmp_path) as (process, forked):
        output, _ = process.communicate(line)
    assert forked["is_preloaded"]
    assert ((tmp_path / "log").read_text(), output) == ("one", "two\n")


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_proxy_ends_the_fork(number):
    with started() as (process, forked):
        assert forked["pid"] != process.pid
        process.send_signal(number)
        assert process.wait() == -number
        assert process.stdout.read() == ""  # A surviving fork would keep the pipe open.


@pytest.mark.parametrize("cold", ["tests", "nothing"])
def test_the_process_that_runs_a_command_is_found(cold, monkeypatch):
    monkeypatch.setenv(COLD, cold)
    with started(), started() as (process, description):
        assert working_process(psutil.Process(process.pid)).pid == description["pid"]


def test_a_command_starts_cold_without_a_broker(tmp_path, monkeypatch):
    monkeypatch.setenv(ADDRESS, str(tmp_path / "absent"))
    assert not describe()["is_preloaded"]


@pytest.mark.slurm
def test_a_fork_runs_on_the_node_of_its_proxy():
    # Like a node process, this starts the command without the files that Slurm leaves open.
    launcher = (sys.executable, "-c", f"import subprocess; subprocess.run({COMMAND})")
    with shared_cluster() as cluster:
        found = json.loads(cluster.call("srun", "--nodelist=node2", "--input=none", *launcher))
    assert found["inherited"]["host"] == "node2"
    assert found["is_preloaded"] == (os.geteuid() == 0)


def test_the_forked_modules_exist():
    for module in MODULES | SHARDS:
        assert find_spec(module), module  # A moved module's shards keep its old name.
