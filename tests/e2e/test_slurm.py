"""Whole jobs on a real Slurm of four nodes that this module starts; the roles are fakes."""

import json
import os
import re
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

from megadistill.launch import slurm
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import open_run
from tests.e2e.local_slurm import (
    ROOT,
    Cluster,
    local_cluster,
    wait_until,
)
from tests.launch.configs import write_config
from tests.launch.fake_node import fake_task
from tests.launch.test_submit import make_command

pytestmark = pytest.mark.slurm


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    python = tmp_path_factory.mktemp("site") / "python"
    # Stands where the job script expects python: -u -m megadistill node CONFIG becomes a fake node.
    real = shlex.quote(sys.executable)
    python.write_text(
        f'#!/bin/bash\n[[ $4 == node ]] || exec {real} "$@"\ncd {shlex.quote(str(ROOT))}\n'
        f'exec {real} -u -m tests.launch.fake_node "$5"\n'
    )
    python.chmod(0o755)
    with local_cluster(MEGADISTILL_PYTHON=str(python), FAKE_SILENCE_S="5") as started:
        yield started


@dataclass
class Job:
    """A run of fakes in `directory`, submitted with the job script as it is shipped."""

    cluster: Cluster
    directory: Path
    id: str = ""

    @property
    def run(self) -> RunDir:
        return RunDir(self.directory / "runs" / "launch")

    @property
    def log(self) -> str:
        return next(self.directory.glob("*.log")).read_text()

    def configure(self, **changed: Any) -> Path:
        return write_config(self.directory, parallel={"dp": 2}, **changed)

    def play(self, role: str, part: str) -> None:
        (self.run.path / "parts").mkdir(parents=True, exist_ok=True)
        (self.run.path / "parts" / role).write_text(part)

    def sbatch(self, **changed: Any) -> None:
        script = str(ROOT / "slurm" / "camopd_medical.sh")
        config = str(self.configure(**changed))
        self.id = self.cluster.call("sbatch", "--parsable", script, config, cwd=self.directory)

    def reach(self, step: int) -> None:
        wait_until(
            lambda: self.run.read_progress().step >= step,
            lambda: self.cluster.call("squeue", "--states=all", "--long"),
        )

    def check_steps(self) -> None:
        """No step was taken twice, none left out, over all attempts."""
        logs = sorted((self.run.path / "logs").glob("trainer-0.*.log"))
        text = "".join(log.read_text() for log in logs)
        steps = [int(line.split()[1]) for line in text.splitlines() if line.startswith("step ")]
        assert steps == list(range(1, len(steps) + 1))


@pytest.fixture
def job(cluster: Cluster, tmp_path: Path) -> Iterator[Job]:
    job = Job(cluster, tmp_path)
    yield job
    if job.id:
        cluster.call("scancel", "--quiet", job.id)


def test_the_job_script_runs_a_cpu_config_on_gpu_nodes(job: Job) -> None:
    job.play("trainer-0", "work 3 trainer-1 engine-0")
    job.sbatch(cluster={"environment": {"TRITON_CACHE_DIR": "/local/$SLURMD_NODENAME"}})
    job.cluster.wait_for_state(job.id, "COMPLETED", "FAILED")
    assert job.cluster.state(job.id) == "COMPLETED", job.log
    assert "step 3" in job.log
    seen = (job.run.path / "logs" / "seen-trainer-1.0.json").read_text()
    assert '"TRITON_CACHE_DIR": "/local/node2"' in seen
    assert '"MASTER_ADDR": "127.0.0.1"' in seen  # the local nodes reach each other over loopback
    assert '"MEGADISTILL_HOST": "127.0.0.1"' in seen
    assert '"SLURMD_NODENAME": "node2"' in seen
    assert '"CUDA_VISIBLE_DEVICES": ""' in seen
    assert (
        '"SLURMD_NODENAME": "node4"' in (job.run.path / "logs" / "seen-engine-0.0.json").read_text()
    )


def test_a_warning_signal_saves_and_requeues_until_max_attempts(job: Job) -> None:
    job.play("trainer-0", "work 1000")
    job.sbatch(cluster={"max_attempts": 1})
    job.reach(2)
    job.cluster.call("scancel", "--signal=USR1", job.id)
    wait_until(lambda: "is requeued" in job.log)
    assert "saved" in job.log
    step = job.run.read_progress().step
    job.reach(step + 1)
    job.cluster.call("scancel", "--signal=USR1", job.id)
    job.cluster.wait_for_state(job.id, "FAILED")
    assert "cluster.max_attempts (1)" in job.log
    job.check_steps()


def test_a_step_that_exceeds_the_grace_period_is_aborted_and_the_job_is_requeued(job: Job) -> None:
    job.play("trainer-0", "serve")
    job.sbatch(cluster={"signal_seconds": 5})
    log = job.run.path / "logs" / "trainer-0.0.log"
    wait_until(lambda: log.exists() and "plays serve" in log.read_text())
    job.play("trainer-0", "work 3")
    job.cluster.call("scancel", "--signal=USR1", job.id)
    wait_until(lambda: "is requeued" in job.log, lambda: job.log)
    assert "cluster.signal_seconds" in job.log
    wait_until(lambda: ": done" in job.log, lambda: job.log)


@pytest.mark.parametrize("lost", [0, 1])
def test_a_lost_node_process_requeues_the_job(job: Job, lost: int) -> None:
    job.play("trainer-0", "work 1000")
    job.sbatch()
    job.reach(1)
    (node,) = (  # whose number inside of its node is another
        process
        for process in psutil.process_iter(["cmdline", "environ"])
        if "tests.launch.fake_node" in (process.info["cmdline"] or ())
        and (process.info["environ"] or {}).get("SLURM_JOB_ID") == job.id
        and process.info["environ"].get("SLURM_NODEID") == str(lost)
    )
    node.kill()
    wait_until(lambda: f"node {lost} (" in job.log, lambda: job.log)
    job.play("trainer-0", f"work {job.run.read_progress().step + 3}")
    wait_until(lambda: "attempt 1: done" in job.log, lambda: job.log)


def test_a_requeued_job_resumes_with_its_original_config(job: Job) -> None:
    job.play("trainer-0", "work 1000")
    job.sbatch()
    job.reach(2)
    job.configure(name="next")
    job.cluster.call("scancel", "--signal=USR1", job.id)
    wait_until(lambda: "is requeued" in job.log)
    job.play("trainer-0", f"work {job.run.read_progress().step + 3}")
    wait_until(lambda: "attempt 1: done" in job.log, lambda: job.log)
    assert not (job.directory / "runs" / "next").exists()


def test_a_repeated_crash_at_the_same_step_fails_the_job_with_the_log_tail(job: Job) -> None:
    job.play("trainer-0", "serve")  # takes no step
    job.play("engine-0", "crash 0.1 trainer-0")
    job.sbatch()
    job.cluster.wait_for_state(job.id, "FAILED")
    assert re.search(r"engine-0 .*exit code 3 .*node 3 \(node4\)", job.log)
    assert "NoLuckError" in job.log
    assert re.search(r"same error.* step 0 .*attempt 0", job.log)
    assert "attempt 2" not in job.log


def test_a_cancelled_job_stays_cancelled(job: Job) -> None:
    job.play("trainer-0", "work 1000")
    job.sbatch()
    job.reach(2)
    job.cluster.call("scancel", job.id)
    job.cluster.wait_for_state(job.id, "CANCELLED")
    time.sleep(2)  # a requeue would bring it back
    assert job.cluster.state(job.id) == "CANCELLED"


def imitate_pyxis(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Have srun record its --container options and start tasks that, as in the image, have no Slurm client."""
    host, image = directory / "host", directory / "image"
    for folder in (host, image):
        folder.mkdir()
    (image / "bash").symlink_to(shutil.which("bash"))
    srun = f"""
        for word; do
          if [[ $word == --container* ]]; then echo "$word" >>{host}/options; else words+=("$word"); fi
        done
        PATH={image} exec {shutil.which("srun")} "${{words[@]}}"
    """
    make_command(host, "srun", srun)
    monkeypatch.setenv("PATH", f"{host}:{os.environ['PATH']}")
    monkeypatch.setenv(
        "MEGADISTILL_SRUN_OPTIONS", "--container-image=x.sqsh --container-mounts=/a:/a"
    )
    monkeypatch.setenv("HF_HOME", str(directory / "hub"))
    monkeypatch.setenv("MEGADISTILL_CACHE", str(directory / "cache"))
    for name in ("HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRITON_CACHE_DIR"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize("in_container", [False, True])
def test_a_heterogeneous_job_trains_on_its_first_component(
    job: Job, in_container: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if in_container:
        imitate_pyxis(job.directory, monkeypatch)
    job.play("trainer-0", "work 1000")
    script, config = str(ROOT / "slurm" / "camopd_medical.sh"), str(job.configure())
    job.id = job.cluster.call(
        *("sbatch", "--parsable", "--nodes=2", "--nodelist=node[3-4]"),
        *(":", "--nodes=1", "--nodelist=node1", "--partition=high", script, config),
        cwd=job.directory,
    )
    job.reach(1)
    for role, host in (("trainer-0", 3), ("trainer-1", 4), ("engine-0", 1)):
        seen = job.run.path / "logs" / f"seen-{role}.0.json"
        wait_until(seen.exists)
        assert f'"SLURMD_NODENAME": "node{host}"' in seen.read_text()
    if in_container:
        hub, cache = job.directory / "hub", job.directory / "cache"
        assert (job.directory / "host" / "options").read_text().split() == [
            "--container-image=x.sqsh",
            f"--container-mounts=/a:/a,{hub}:{hub},{cache}:{cache}",
            f"--container-workdir={job.directory}",
        ]
        assert "/megadistill-kernels-" in seen.read_text()
    job.cluster.call("scancel", "--signal=USR1", job.id)
    wait_until(lambda: "is requeued" in job.log)
    job.play("trainer-0", f"work {job.run.read_progress().step + 3}")
    wait_until(lambda: "attempt 1: done" in job.log, lambda: job.log)
    job.check_steps()


@pytest.mark.extended
def test_a_submitit_job_expands_each_nodes_variables_requeues_and_returns(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in job.cluster.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", os.environ["PATH"])  # submission may put a stand-in on it
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.2)
    cluster = {
        "nodes": 2,
        "signal_seconds": 60,
        "scratch": f"{job.directory}/$SLURMD_NODENAME",
        "environment": {"TRITON_CACHE_DIR": "$TMPDIR/triton"},
    }
    config, run = open_run(job.configure(cluster=cluster), ())
    run.create(config)
    job.play("trainer-0", "work 1000")
    executor = slurm.batch_executor(config.name, config.cluster, run.path)
    submitted = slurm.submit_task(executor, fake_task, run.path)
    job.id = submitted.job_id
    job.reach(2)
    job.cluster.call("scancel", "--signal=USR1", job.id)
    wait_until(lambda: job.cluster.state(job.id) == "PENDING")
    job.play("trainer-0", f"work {run.read_progress().step + 2}")
    slurm.wait_for(submitted)
    assert submitted.results() == [0, 0]
    job.check_steps()
    seen = [json.loads(file.read_text()) for file in (run.path / "logs").glob("seen-*.json")]
    assert len({role["SLURMD_NODENAME"] for role in seen}) > 1
    for role in seen:
        scratch = job.directory / role["SLURMD_NODENAME"] / f"megadistill-{job.id}"
        assert role["TRITON_CACHE_DIR"] == str(scratch / "triton")


@pytest.mark.parametrize("in_container", [False, True])
def test_verify_runs_where_training_would(
    job: Job, in_container: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if in_container:
        imitate_pyxis(job.directory, monkeypatch)
        (job.directory / "image" / "env").symlink_to(shutil.which("env"))
    make_command(job.directory, "python", 'echo "$3 $6 in step ${SLURM_STEP_ID:-none}"')
    script = ROOT / "slurm" / "verify.sh"
    python = f"--export=ALL,MEGADISTILL_PYTHON={job.directory}/python"
    job.id = job.cluster.call(
        "sbatch", "--parsable", python, str(script), "--quick", cwd=job.directory
    )
    job.cluster.wait_for_state(job.id, "COMPLETED", "FAILED")
    step = "0" if in_container else "none"
    assert f"megadistill {job.directory}/verify in step {step}" in job.log


def test_a_job_script_that_is_submitted_from_another_job_gets_all_of_its_own_resources(
    cluster: Cluster, tmp_path: Path
) -> None:
    report = "$CUDA_VISIBLE_DEVICES ${SLURM_MEM_PER_NODE:-0} ${SLURM_ARRAY_JOB_ID:-no-array}"
    make_command(tmp_path, "python", f'echo "task $SLURM_NODEID: {report}"')
    script = f"sbatch --parsable --nodes=2 --output=child.log {ROOT}/slurm/camopd_medical.sh"
    child = f"MEGADISTILL_PYTHON={tmp_path}/python {script} {tmp_path} >child.id"
    small = ["--array=3", "--gpus=1", "--mem=100", "--cpus-per-task=2"]
    cluster.call("sbatch", "--wait", *small, f"--wrap={child}", cwd=tmp_path)
    cluster.wait_for_state((tmp_path / "child.id").read_text().strip(), "COMPLETED", "FAILED")
    log = (tmp_path / "child.log").read_text()
    assert all(f"task {node}: 0,1,2,3,4,5,6,7 0 no-array" in log for node in (0, 1)), log


def test_sbatch_accepts_the_job_scripts(cluster: Cluster) -> None:
    for script in ("camopd_medical.sh", "camopd_roleplay.sh", "raft.sh", "eval.sh", "fit.sh"):
        cluster.call("sbatch", "--test-only", str(ROOT / "slurm" / script))
