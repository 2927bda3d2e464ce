"""Jobs that may not be requeued, on a real Slurm."""

import re

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch import gang, slurm
from megadistill.launch.workflow import status
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.stages import read_jobs
from tests.e2e.local_slurm import ROOT, shared_cluster, used_here, wait_until
from tests.launch import test_driver
from tests.launch.fake_node import fake_task, start_twice

pytestmark = pytest.mark.slurm

SITE = {"requeue": False, "exclusive": False}
EMPTY_JOB = ("sbatch", "--parsable", "--output=/dev/null", "--wrap=true")


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.2)
    with shared_cluster() as started, used_here(started):
        yield started


def dependencies(cluster, job):
    text = cluster.call("squeue", "--noheader", f"--jobs={job}", "--format=%E")
    return set(re.findall(r":(\d+)", text))


def test_waiting_for_a_job_includes_its_successor(cluster, tmp_path):
    executor = slurm.batch_executor("twice", ClusterConfig(**SITE), tmp_path)
    slurm.wait_for(slurm.submit_task(executor, start_twice))
    _, successor = read_jobs(tmp_path)
    assert cluster.state(successor) == "COMPLETED"
    assert "Requeue=0" in cluster.call("scontrol", "show", "job", successor)


@pytest.mark.extended
def test_a_dependent_array_waits_for_the_successors_of_all_tasks(cluster, tmp_path):
    first, second = (cluster.call(*EMPTY_JOB, "--hold") for _ in range(2))
    executor = slurm.batch_executor("array", ClusterConfig(**SITE), tmp_path, f"afterok:{first}")
    with slurm.submission():
        executor.map_array(start_twice, [second] * 2)
    (array,) = read_jobs(tmp_path)
    dependent = cluster.call(*EMPTY_JOB, "--array=0-1", f"--dependency=afterok:{array}")
    cluster.call("scontrol", "release", first)
    wait_until(lambda: array not in slurm.live_jobs(), every_s=0.5)
    successors = read_jobs(tmp_path).keys() - {array}
    assert [second in dependencies(cluster, job) for job in successors] == [True, True]
    assert successors <= dependencies(cluster, dependent)
    cluster.call("scontrol", "release", second)
    cluster.wait_for_state(dependent, "COMPLETED\nCOMPLETED")


@pytest.mark.extended
def test_status_and_cancel_follow_a_training_stage_to_its_successor(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(gang, "node_task", fake_task)
    stage = test_driver.gang(tmp_path, "train", cluster=SITE | {"nodes": 2})
    (stage.run.path / "parts").mkdir(parents=True)
    (stage.run.path / "parts" / "trainer-0").write_text("work 100000 engine-0")
    write_plan(tmp_path, [stage])
    (job,) = stage.submit({})
    dependent = cluster.call(*EMPTY_JOB, f"--dependency=afterany:{job}")
    wait_until(lambda: stage.run.read_progress().step)
    cluster.call("scancel", "--signal=USR1", job)
    cluster.wait_for_state(job, "COMPLETED")
    saved = stage.run.read_progress().step
    wait_until(lambda: stage.run.read_progress().step > saved)
    (state,) = status.read_states(tmp_path)
    assert state.status == "running"
    assert dependencies(cluster, dependent) - {job} == {state.job}
    assert status.cancel(tmp_path)[0] == [state.job]
    cluster.wait_for_state(dependent, "COMPLETED")
    assert stage.record.jobs() == [job, state.job]


def test_no_requeue_overrides_the_option_in_a_job_script(cluster):
    script = str(ROOT / "slurm" / "camopd_medical.sh")
    job = cluster.call("sbatch", "--parsable", "--hold", "--no-requeue", script)
    cluster.call("scancel", job)
    assert "Requeue=0" in cluster.call("scontrol", "show", "job", job)
