"""The engine's process, as far as it goes without vLLM."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.vllm_server import listen_address, start_engine
from megadistill.launch.rundir import RunDir
from tests.helpers.tiny import make_config, sft_tree
from tests.inference.rollout.fakes import wait_until


def make_run(directory: Path) -> RunDir:
    config = make_config(sft_tree(runs_dir=str(directory)))
    run = RunDir.of(config)
    run.create(config)
    return run


@pytest.mark.integration
def test_a_failed_start_is_announced_and_ends_the_process(tmp_path: Path) -> None:
    run = make_run(tmp_path)
    command = [sys.executable, "-m", "megadistill.inference.rollout.vllm_server", str(run.path)]
    ended = subprocess.run([*command, "--index", "3"], capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert re.search("rollout: missing.*sft", ended.stderr)
    announced = wire.EngineAddress.model_validate_json(run.engine_file(3).read_bytes())
    assert re.match("ValueError: rollout: missing.*sft", announced.error)
    assert announced.port == 0


@pytest.mark.integration
def test_a_process_exits_when_its_parent_dies(tmp_path: Path) -> None:
    child = (
        "import time; from megadistill.inference.rollout import vllm_server as s; s.PARENT_POLL_S = 0.05;"
        "s.follow_parent(); print('up', flush=True); time.sleep(60)"
    )
    parent = (
        f"import subprocess, sys, time; p = subprocess.Popen([sys.executable, '-c', {child!r}])"
    )
    parent += f"; open({str(tmp_path / 'pid')!r}, 'w').write(str(p.pid)); time.sleep(60)"
    process = subprocess.Popen([sys.executable, "-c", parent], stdout=subprocess.PIPE)
    assert process.stdout is not None
    assert process.stdout.readline() == b"up\n"
    pid = int((tmp_path / "pid").read_text())
    assert is_running(pid)
    process.send_signal(signal.SIGKILL)
    process.wait()
    wait_until(lambda: not is_running(pid))
    process.stdout.close()


def is_running(pid: int) -> bool:
    """Whether the process exists and is no zombie; a container's first process may leave those."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False


def test_an_engine_listens_on_all_addresses_only_if_other_nodes_know_it_by_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hosts = ["node1", "10.1.2.3", "127.0.0.1", "localhost"]
    for name in ("SLURM_JOB_NUM_NODES", "SLURM_HET_SIZE"):
        monkeypatch.delenv(name, raising=False)
    assert [listen_address(host) for host in hosts] == hosts
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    assert [listen_address(host) for host in hosts] == ["", *hosts[1:]]


def test_a_run_without_rollouts_has_no_engine() -> None:
    with pytest.raises(ValueError, match="rollout: missing"):
        start_engine(make_config(sft_tree()))


def test_only_a_cpu_pins_threads_and_switches_compilation_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "environ", {})
    cpu, gpu = vllm_environment(3, gpu=False), vllm_environment(3, gpu=True)
    assert (cpu["OMP_NUM_THREADS"], cpu["TORCHDYNAMO_DISABLE"]) == ("3", "1")
    assert "OMP_WAIT_POLICY" not in cpu  # A shard stores these, and they override its job's.
    assert not {"OMP_NUM_THREADS", "TORCHDYNAMO_DISABLE"} & gpu.keys()
    assert gpu["VLLM_ENABLE_V1_MULTIPROCESSING"] == cpu["VLLM_ENABLE_V1_MULTIPROCESSING"] == "0"
