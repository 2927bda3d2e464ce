"""`run_task` in jobs of a user's own submitit executor; the roles are fakes."""

import os
import signal

import psutil
import pytest
import submitit
from submitit.core.utils import FailedJobError

import megadistill
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import read_attempts
from megadistill.launch.slurm import NO_ACCOUNTING
from tests.e2e.local_slurm import ROOT, shared_cluster, used_here, wait_until
from tests.launch.configs import write_config
from tests.launch.fake_node import own_task

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster():
    with shared_cluster(PATH=f"{NO_ACCOUNTING}{os.pathsep}{os.environ['PATH']}") as started:
        yield started


@pytest.fixture
def executor(cluster, tmp_path):
    with used_here(cluster):
        executor = submitit.AutoExecutor(tmp_path / "logs", cluster="slurm")
        executor.update_parameters(timeout_min=60)
        yield executor


def play(folder, part, name="launch", role="trainer-0"):
    run = RunDir(folder / "runs" / name)
    (run.path / "parts").mkdir(parents=True, exist_ok=True)
    (run.path / "parts" / role).write_text(part)
    return run


def endings(run):
    return [attempt.status for attempt in read_attempts(run)]


@pytest.mark.slurm
def test_the_task_applies_the_configs_environment_and_keeps_its_copy_private(executor, tmp_path):
    run = play(tmp_path, "work 3")
    cluster = {"environment": {"TRITON_CACHE_DIR": "/local/$SLURM_JOB_ID"}}
    job = executor.submit(own_task, write_config(tmp_path, cluster=cluster))
    assert job.result().status().done
    seen = (run.path / "logs" / "seen-trainer-0.0.json").read_text()
    assert f'"TRITON_CACHE_DIR": "/local/{job.job_id}"' in seen
    assert (tmp_path / "logs" / f"{job.job_id}_config.yaml").stat().st_mode & 0o777 == 0o600


@pytest.mark.slurm
def test_a_preempted_element_of_an_array_resumes_alone_with_its_first_config(
    cluster, executor, tmp_path
):
    names = ("other", "last")  # The last element's job ID is that of the whole array.
    other, last = (play(tmp_path, "work 100000", name) for name in names)
    config = write_config(tmp_path)
    executor.update_parameters(slurm_exclusive=True)
    jobs = executor.map_array(own_task, [config] * 2, [{"name": name} for name in names])
    wait_until(lambda: other.read_progress().step and last.read_progress().step)
    write_config(tmp_path, seed=7)
    play(tmp_path, "work 100001", "last")
    node = cluster.call("squeue", "--noheader", f"--jobs={jobs[1].job_id}", "--format=%N")
    urgent = ("--partition=high", f"--nodelist={node}", "--exclusive", "--output=/dev/null")
    cluster.call("sbatch", *urgent, "--wrap=true")
    wait_until(lambda: last.read_progress().steps == 100001, jobs[1].stdout)
    assert "saved" in last.log_file("trainer-0", 0).read_text()
    assert "step 1\n" not in last.log_file("trainer-0", 1).read_text()
    assert last.load_config().seed != 7
    assert (endings(last)[0], other.num_attempts) == ("stopped", 1)
    assert not jobs[1].done()

    for run, job in zip((other, last), jobs, strict=True):
        assert megadistill.Run(run.path).cancel().jobs == (job.job_id,)
        wait_until(lambda job=job: "it was cancelled" in job.stdout(), job.stdout)
    wait_until(lambda: not cluster.call("squeue", "--noheader"))


@pytest.mark.slurm
@pytest.mark.extended
def test_a_step_that_outlasts_the_executors_signal_delay_is_aborted(cluster, executor, tmp_path):
    run = play(tmp_path, "serve")
    executor.update_parameters(slurm_signal_delay_s=2)
    job = executor.submit(own_task, write_config(tmp_path))
    log = run.log_file("trainer-0", 0)
    wait_until(lambda: log.exists() and "plays serve" in log.read_text())
    play(tmp_path, "work 3")
    cluster.call("scancel", "--signal=USR2", job.job_id)
    assert job.result().status().done
    assert (
        "2 s after the stop request; increase the executor's slurm_signal_delay_s" in job.stdout()
    )


@pytest.mark.slurm
@pytest.mark.extended
def test_a_job_on_two_nodes_survives_its_time_limit(executor, tmp_path):
    run = play(tmp_path, "work 100000")
    executor.update_parameters(nodes=2, timeout_min=2, slurm_signal_delay_s=45)
    job = executor.submit(
        own_task, write_config(tmp_path, cluster={"nodes": 4, "rollout_nodes": 1})
    )
    wait_until(lambda: run.read_progress().step)
    wait_until(run.stop_file.exists, job.stdout)
    play(tmp_path, f"work {run.read_progress().step + 10}")
    assert [one.path for one in job.results()] == [run.path] * 2
    assert endings(run) == ["stopped", "done"]
    assert "SIGUSR2" in job.stdout()
    assert run.load_config().cluster.nodes == 2


@pytest.mark.slurm
@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "part", "expected"),
    [
        ({"tasks_per_node": 2}, "work 3", "tasks_per_node: found 2 tasks on 1 node"),
        ({}, "crash 0.1", "the run failed.*NoLuckError"),
    ],
)
def test_a_failure_is_raised_to_the_submitter(executor, tmp_path, options, part, expected):
    play(tmp_path, part)
    executor.update_parameters(**options)
    job = executor.submit(own_task, write_config(tmp_path))
    with pytest.raises(FailedJobError, match=expected):
        job.results()


@pytest.mark.extended
def test_the_local_executor_restarts_a_run_after_its_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    run = play(tmp_path, "work 100000")
    executor = submitit.AutoExecutor(tmp_path / "logs", cluster="local")
    executor.update_parameters(timeout_min=60)
    job = executor.submit(own_task, write_config(tmp_path))
    wait_until(lambda: run.read_progress().step, job.stderr)
    play(tmp_path, "work 100001")
    (task,) = psutil.Process(int(job.job_id)).children()
    task.send_signal(signal.SIGUSR2)
    wait_until(lambda: run.read_progress().steps == 100001, job.stderr)
    assert megadistill.Run(run.path).cancel().stop_requested
    with pytest.raises(FailedJobError, match="Submit it again"):
        job.result()
    assert endings(run) == ["stopped", "stopped"]


def test_a_call_outside_a_job_names_the_alternative(tmp_path):
    with pytest.raises(ValueError, match="run_here"):
        megadistill.run_task(write_config(tmp_path))
