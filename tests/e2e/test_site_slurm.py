"""A real Slurm that is set up like a site: a hidden GPU partition, a CPU partition, and Slurm's default signals."""

import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from megadistill.commands.verify import doctor
from megadistill.commands.verify.findings import StageContext
from megadistill.commands.verify.slurm import requeue_job
from megadistill.config.cluster import ClusterConfig
from megadistill.launch import slurm
from megadistill.launch.runtime.node import open_run
from megadistill.launch.site_policy import slurm_settings
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.stages import ShardedStage
from tests.e2e.local_slurm import Cluster, local_cluster, used_here, wait_until
from tests.launch.configs import write_config
from tests.launch.fake_node import fake_task
from tests.launch.test_driver import cli
from tests.launch.test_stages import items_shard
from tests.launch.test_submit import make_command

pytestmark = pytest.mark.slurm

SITE = """
SlurmctldParameters=idle_on_node_suspend
PartitionName=gpu Nodes=node1 Hidden=YES GraceTime=600
PartitionName=cpu Nodes=node2
EnforcePartLimits=NO
"""
"""The first line only replaces the local cluster's `preempt_send_user_signal`."""


@pytest.fixture(scope="module")
def started() -> Iterator[Cluster]:
    with local_cluster(MEGADISTILL_SLURM_NODES="2", MEGADISTILL_SLURM_SETTINGS=SITE) as cluster:
        yield cluster


@pytest.fixture
def cluster(started: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.2)
    with used_here(started):
        yield started
    started.call("scancel", "--quiet", "--partition=gpu")


def test_a_job_without_gpus_goes_to_the_cpu_partition_and_keeps_the_users_choice_for_its_own_jobs(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SBATCH_PARTITION", "gpu")
    monkeypatch.setenv("SBATCH_GRES", "gpu:8")
    site = ClusterConfig(gpus_per_node=8, cpu_jobs={"partition": "cpu"}, memory_per_cpu_gib=1)
    executor = slurm.batch_executor("result", site.report_job(), tmp_path)
    job = slurm.submit_task(
        executor, os.system, "echo in $SLURM_JOB_PARTITION for $SBATCH_PARTITION"
    )
    slurm.wait_for(job)
    assert "in cpu for gpu" in job.paths.stdout.read_text()
    shown = cluster.call("scontrol", "show", "job", job.job_id)
    assert "MinMemoryCPU=1G" in shown
    assert not re.search("gres[:/]gpu", shown)


def test_slurm_understands_gres_memory_and_further_options(
    cluster: Cluster, tmp_path: Path
) -> None:
    site = ClusterConfig(
        partition="gpu",
        gpus_per_node=2,
        gpu_option="gres",
        exclusive=False,
        memory_per_gpu_gib=3,
        sbatch_options=["--hold", "--comment=two words"],
    )
    job = slurm.submit_task(slurm.batch_executor("held", site, tmp_path), os.getpid)
    shown = cluster.call("scontrol", "show", "job", job.job_id)
    assert re.search("TresPerNode=gres[:/]gpu:2", shown)
    assert all(part in shown for part in ("MinMemoryNode=6G", "JobHeld", "Comment=two words"))


def test_a_job_in_a_hidden_partition_is_not_taken_for_finished(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if os.getuid() != 0:
        pytest.skip("needs root to act as a second user: Slurm hides nothing from its own")
    as_user = ("setpriv", "--reuid=daemon", "--regid=daemon", "--clear-groups")
    submit = ("sbatch", "--parsable", "--hold", "--partition=gpu", "--wrap=true")
    job = cluster.call(*as_user, *submit, cwd=Path("/"))
    assert job not in cluster.call(*as_user, "squeue", "--noheader", "--format=%A").split()
    make_command(tmp_path, "squeue", f'exec {" ".join(as_user)} {shutil.which("squeue")} "$@"')
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("LOGNAME", "daemon")
    assert slurm.live_jobs() == {job: "PENDING"}


@pytest.mark.parametrize("in_container", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_preempted_run_saves_on_the_sigterm_that_slurm_sends_by_default(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_container: bool
) -> None:
    site = {"partition": "gpu"}
    if in_container:  # It has none of Slurm's commands.
        make_command(tmp_path, "apptainer", f'shift 3; PATH={tmp_path} exec "$@"')
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        site["container"] = {"kind": "apptainer", "image": "image", "python": sys.executable}
    config, run = open_run(write_config(tmp_path, cluster=site), ())
    run.create(config)
    (run.path / "parts").mkdir()
    (run.path / "parts" / "trainer-0").write_text("work 100000")
    executor = slurm.batch_executor(config.name, config.cluster, run.path)
    job = slurm.submit_task(executor, fake_task, run.path)
    wait_until(lambda: run.read_progress().step >= 1)
    urgent = ("--partition=high", "--nodelist=node1", "--exclusive", "--output=/dev/null")
    cluster.call("sbatch", *urgent, "--wrap=true")
    cluster.wait_for_state(job.job_id, "PENDING")
    assert "saved" in run.log_file("trainer-0", 0).read_text()
    assert "(SIGTERM)" in job.paths.stdout.read_text()


def test_the_doctor_reports_the_sites_policy(cluster: Cluster) -> None:
    site = ClusterConfig(partition="gpu", gpus_per_node=8, cpu_jobs={"partition": "absent"})
    found = {one.check: one for one in doctor.check_site(site, slurm_settings())}
    assert found["preemption"].verdict == "pass"
    assert "GraceTime=600 s: SIGTERM, then 605 s" in found["preemption"].found
    assert (found["memory"].verdict, found["memory"].found) == ("warn", "DefMemPerCPU=100 MiB")
    assert found["GPUs"].verdict == found["a run's options"].verdict == "pass"
    assert found["jobs without GPUs"].verdict == "warn"
    assert "absent" in found["jobs without GPUs"].found


def test_verify_requests_a_gpu_for_its_requeue_job_only_if_it_must(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_JOB_PARTITION", "gpu")
    context = StageContext(device="cuda", quick=True, folder=tmp_path)
    job = requeue_job(context)
    assert (job.partition, job.gpus_per_node) == ("gpu", 0)
    monkeypatch.setenv("MEGADISTILL_CPU_PARTITION", "absent")
    assert requeue_job(context).gpus_per_node == 1


def test_status_explains_a_job_that_cannot_start_and_one_that_crashes_at_once(
    cluster, tmp_path, capsys, caplog
):
    root = tmp_path / "out"
    site = ClusterConfig(partition="cpu", time_minutes=2000, setup=["echo no such module; exit 1"])
    shards = [items_shard(root, 0)]
    stage = ShardedStage(name="items", root=root / "stages" / "items", shards=shards, cluster=site)
    (job,) = stage.submit({})
    write_plan(root, [stage])
    wait_until(lambda: "PartitionTimeLimit" in cli(capsys, "status", root)[1], every_s=0.5)
    waiting = slurm.QueueWait(interval_s=0)
    for _ in range(2):
        waiting.pause({job: "PENDING"})
    assert caplog.text.count("cluster.time_minutes") == 1

    cluster.call("scontrol", "update", f"JobId={job}", "TimeLimit=60")
    cluster.wait_for_state(job, "FAILED")
    assert "no such module" in cli(capsys, "status", root)[1]
