"""Pipelines in one job of a real Slurm: toy shards and fake trainers, and the start of `recover`."""

import json
import os
import sys
import time

import pytest

from megadistill.config.cluster import ClusterConfig, ContainerConfig
from megadistill.launch import slurm
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import read_attempts
from megadistill.launch.runtime.heartbeats import launch_file
from megadistill.launch.workflow import status
from megadistill.launch.workflow.stages import read_jobs
from megadistill.recipes.diagnose.results import read_scores
from tests.e2e.local_slurm import ROOT, local_cluster, used_here, wait_until
from tests.emulator.environment import emulated_environment
from tests.launch.test_submit import make_command
from tests.recipes.diagnose.models import write_letter_model
from tests.recipes.scheduler.fake_pipeline import shards_then_training, slurm_driver

pytestmark = pytest.mark.slurm

FAKE_ROLES = """
import sys
import tests.site.sitecustomize
if "megadistill.recipes.scheduler.allocation.training" in sys.orig_argv:
    from tests.launch.fake_node import QUICK, fake_command, run_node
    run_node.__kwdefaults__.update(command=fake_command, timeouts=QUICK)
"""


@pytest.fixture(scope="module")
def cluster():
    with local_cluster() as started, used_here(started):
        yield started


@pytest.fixture
def root(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(FAKE_ROLES)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.5)
    return tmp_path / "out"


def site(**settings):
    return ClusterConfig(exclusive=False, cpus_per_node=1, time_minutes=30, **settings)


def start(root, settings, *, wait=False):
    """Run the pipeline's command, and return its latest job."""
    driver = slurm_driver(root, settings)
    driver.run(shards_then_training(root, settings), wait=wait)
    assert driver.is_finished == wait
    return list(read_jobs(root / "stages" / "allocation"))[-1]


def play(root, part):
    """Tell the first trainer what to do when it next starts, and return its run."""
    run = RunDir(root / "runs" / "train")
    (run.path / "parts").mkdir(parents=True, exist_ok=True)
    (run.path / "parts" / "trainer-0").write_text(part)
    return run


def wait_for_step(root, run, step):
    def has_step():
        state = status.WorkflowState.of(root)
        assert state.is_active, list(state.errors())
        return run.read_progress().step >= step

    wait_until(has_step, every_s=1)


def test_two_nodes_in_containers_share_the_work_and_requeue_at_the_time_limit(
    cluster, root, tmp_path, monkeypatch
):
    # Like a real image, this one has none of Slurm's commands.
    image = f'until [[ $1 == image ]]; do shift; done; shift; PATH={tmp_path} exec "$@"'
    make_command(tmp_path, "apptainer", image)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    container = ContainerConfig(kind="apptainer", image="image", python=sys.executable)
    settings = site(nodes=2, gpus_per_node=2, container=container)
    run = play(root, "work 100000")
    begun = time.time()
    job = start(root, settings)
    wait_for_step(root, run, 1)
    assert start(root, settings) == job
    assert "Training: step " in status.WorkflowState.of(root).conclusion()
    places = [file.read_text().split() for file in root.glob("stages/*/shards/*/output/place")]
    hosts = {host for host, _ in places}
    assert len(hosts) == 2
    assert sorted(places) == [[host, gpu] for host in sorted(hosts) for gpu in "01"]

    cluster.call("scancel", "--batch", "--signal=USR1", job)
    cluster.wait_for_state(job, "PENDING")
    queued = time.time()
    saved = run.read_progress().step
    play(root, f"work {saved + 2} engine-0")  # Or it may finish before the other node starts.
    state = status.WorkflowState.of(root)
    assert state.is_queued
    assert not list(state.errors())
    cluster.wait_for_state(job, "RUNNING")
    queued_s = time.time() - queued
    assert start(root, settings, wait=True) == job
    assert cluster.state(job) == "COMPLETED"
    assert [attempt.status for attempt in read_attempts(run)] == ["stopped", "done"]
    assert run.log_file("trainer-0", 1).read_text().count("step ") == 2
    seen = [json.loads(file.read_text()) for file in run.path.glob("logs/seen-*.1.json")]
    assert {role["SLURMD_NODENAME"] for role in seen} == hosts
    assert 20000 <= json.loads(launch_file(run).read_text())["master_port"] < 30000
    assert len(list(root.rglob("*_submitted.pkl"))) == 1
    assert len(list(root.glob("stages/meet-*/shards/*/try-*.log"))) == 4
    spent_s = status.WorkflowState.of(root).record.spent_s
    assert 0.1 * saved < state.record.spent_s < spent_s < time.time() - begun - queued_s


def test_the_job_returns_after_preemption_but_not_after_cancel_or_a_repeated_failure(
    cluster, root, tmp_path
):
    settings = site(scratch=str(tmp_path))
    run = play(root, "work 100000")
    job = start(root, settings)
    wait_for_step(root, run, 1)
    host = cluster.call("squeue", "--noheader", f"--jobs={job}", "--format=%N")
    urgent = ("--partition=high", f"--nodelist={host}", "--exclusive", "--output=/dev/null")
    cluster.call("sbatch", *urgent, "--wrap=true")
    cluster.wait_for_state(job, "PENDING")
    assert "saved" in run.log_file("trainer-0", 0).read_text()
    wait_for_step(root, run, run.read_progress().step + 1)

    assert status.cancel(root) == ([job], True)
    cluster.wait_for_state(job, "CANCELLED")
    assert status.WorkflowState.of(root).conclusion().startswith("Stopped")

    play(root, "crash 0")
    with pytest.raises(ValueError, match=r"(?s)stage train failed.*NoLuckError"):
        start(root, settings, wait=True)
    assert [attempt.status for attempt in read_attempts(run)][2:] == 3 * ["failed"]
    canceled, failed = read_jobs(root / "stages" / "allocation")
    assert (cluster.state(canceled), cluster.state(failed)) == ("CANCELLED", "FAILED")
    assert "Restarts=1" in cluster.call("scontrol", "show", "job", failed)
    assert not (tmp_path / f"megadistill-{failed}").exists()


@pytest.mark.vllm
@pytest.mark.emulated
@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_recover_probes_both_models_on_the_gpu_of_its_job(cluster, tmp_path, monkeypatch):
    for name, value in emulated_environment(tmp_path / "gpus", 1).items():
        monkeypatch.setenv(name, value)
    base = write_letter_model(tmp_path / "base", "a", positions=512)
    specialist = write_letter_model(tmp_path / "specialist", "b", positions=512)
    domain = tmp_path / "domain.csv"
    domain.write_text(
        "prompt,answer\n" + "".join(f"question {n},{'bc'[n % 2]}\n" for n in range(400))
    )
    root = tmp_path / "out"
    cluster.call(
        *(sys.executable, "-m", "megadistill", "recover", str(specialist), f"--base={base}"),
        *(f"--domain={domain}", f"--output={root}", "--nodes=1", "--gpus=1", "probes=5"),
        *("cluster.gpu_memory_gb=80", "cluster.exclusive=false", "cluster.cpus_per_node=1"),
        *("cluster.time_minutes=30", "ifeval=0"),
    )
    (job,) = read_jobs(root / "stages" / "allocation")

    def has_diagnosis():
        state = status.WorkflowState.of(root)
        assert state.is_active, list(state.errors())
        return (root / "decisions" / "abilities.json").exists()

    try:
        wait_until(has_diagnosis, patience_s=1200, every_s=2)
    finally:
        status.cancel(root)
    cluster.wait_for_state(job, "CANCELLED")
    assert len(list(root.rglob("*_submitted.pkl"))) == 1
    letters = {}
    for shard in root.glob("stages/abilities/shards/*"):
        arguments = json.loads((shard / "shard.json").read_text())["arguments"]
        assert (arguments["gpu"], arguments["precision"]) == (True, "bf16")
        texts = [one.text for one in read_scores(shard / "output")["refusal"].answers]
        assert [len(text) > 100 for text in texts] == 5 * [True]  # The limit on CPUs is lower.
        letters[arguments["model"]["path"]] = set("".join(texts))
    assert letters == {str(base): {"a"}, str(specialist): {"b"}}


@pytest.mark.extended
def test_without_requeuing_successors_follow_the_time_limit_and_a_repeated_crash(cluster, root):
    settings = site(requeue=False)
    run = play(root, "work 100000")
    job = start(root, settings)
    wait_for_step(root, run, 1)
    play(root, "crash 0")
    cluster.call("scancel", "--signal=USR1", job)
    with pytest.raises(ValueError, match="NoLuckError"):
        start(root, settings, wait=True)
    states = [cluster.state(job) for job in read_jobs(root / "stages" / "allocation")]
    assert states == ["COMPLETED", "COMPLETED", "FAILED"]
