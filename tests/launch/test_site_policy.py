"""Submit limits and the doctor's site checks, on output recorded from Slurm 22.05 with slurmdbd.

The records are shortened to the fields that matter here. The user had one job in `main` and four in `gpu`.
"""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch import slurm
from megadistill.launch.placement import Placement
from megadistill.launch.site_checks import check_cpu_jobs, check_memory, check_preemption
from megadistill.launch.site_policy import Policy, read_policy
from megadistill.launch.workflow.commands import command_shard
from megadistill.launch.workflow.stages import ShardedStage
from tests.launch.test_submit import make_command

pytestmark = pytest.mark.integration

PARTITIONS = """\
PartitionName=main AllowQos=ALL Default=YES QoS=N/A GraceTime=15 Hidden=NO PreemptMode=REQUEUE DefMemPerNode=UNLIMITED
PartitionName=high AllowQos=ALL Default=NO QoS=N/A GraceTime=0 Hidden=NO PreemptMode=OFF DefMemPerNode=UNLIMITED
PartitionName=gpu AllowQos=ALL Default=NO QoS=gpu GraceTime=0 Hidden=YES PreemptMode=REQUEUE DefMemPerNode=UNLIMITED
"""
ASSOC_MGR = """\
Current Association Manager state
User Records
UserName=me(1) DefAccount=lab DefWckey=(null) AdminLevel=Not Set
Association Records
ClusterName=c Account=root UserName= Partition= ParentAccount= GrpSubmitJobs=N(6) MaxSubmitJobs= MaxWallPJ=
ClusterName=c Account=expired UserName= Partition= ParentAccount=root(1) GrpSubmitJobs=N(0) MaxSubmitJobs=0(0) MaxWallPJ=
ClusterName=c Account=old UserName= Partition= ParentAccount=root(1) GrpSubmitJobs=N(0) MaxSubmitJobs= MaxWallPJ=
ClusterName=c Account=old UserName=me(1) Partition= ParentAccount= GrpSubmitJobs=N(0) MaxSubmitJobs=10(0) MaxWallPJ=
ClusterName=c Account=physics UserName= Partition= ParentAccount=root(1) GrpSubmitJobs=500(5) MaxSubmitJobs= MaxWallPJ=
ClusterName=c Account=lab UserName= Partition= ParentAccount=physics(3) GrpSubmitJobs=N(5) MaxSubmitJobs= MaxWallPJ=
ClusterName=c Account=lab UserName=me(1) Partition=high ParentAccount= GrpSubmitJobs=N(0) MaxSubmitJobs=30(0) MaxWallPJ=
ClusterName=c Account=lab UserName=me(1) Partition= ParentAccount= GrpSubmitJobs=N(5) MaxSubmitJobs=100(5) MaxWallPJ=
QOS Records
QOS=normal(1) GrpSubmitJobs=N(6) Account Limits= root={MaxJobsPA=N(0) MaxSubmitJobsPA=N(1) lab={MaxJobsPA=N(0) MaxSubmitJobsPA=N(5) User Limits= 0={MaxJobsPU=N(0) MaxSubmitJobsPU=N(1) 1={MaxJobsPU=N(0) MaxSubmitJobsPU=N(5)
QOS=gpu(3) GrpSubmitJobs=N(4) MinTRESPJ=gres/gpu=1 Account Limits= lab={MaxJobsPA=N(0) MaxSubmitJobsPA=N(4) User Limits= 1={MaxJobsPU=N(0) MaxSubmitJobsPU=40(4)
QOS=long(4) GrpSubmitJobs=N(0) Account Limits=No Accounts User Limits=No Users
QOS=debug(5) GrpSubmitJobs=N(0) Account Limits=No Accounts User Limits=No Users
"""
ASSOCIATIONS = """\
c|old||debug|debug,normal
c|lab|high|normal|debug,long,normal
c|lab||normal|debug,long,normal
"""
QOS = """\
normal|||||00:00:00|cluster|
gpu|40||||00:00:00|cluster|gres/gpu=1
long|200|300||OverPartQOS|00:02:00|cluster|
debug|4||||00:00:00|cluster|
"""
PHYSICS = (500, 5)


@pytest.fixture(autouse=True)
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = "AccountingStorageEnforce = associations,limits,qos\nMaxArraySize            = 1001\n"
    outputs = {"partition": PARTITIONS, "assoc_mgr": ASSOC_MGR, "assoc": ASSOCIATIONS, "qos": QOS}
    for name, text in (outputs | {"config": config}).items():
        (tmp_path / name).write_text(text)
    for command in ("scontrol", "sacctmgr"):
        make_command(
            tmp_path, command, f'until [[ $1 == show ]]; do shift; done; cat "{tmp_path}/$2"'
        )
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("LOGNAME", "me")
    monkeypatch.setattr(os, "getuid", lambda: 1)


@pytest.mark.parametrize(
    ("qos", "partition", "account", "limits"),
    [
        (None, None, None, [(100, 5), PHYSICS]),  # neither `expired` nor the user's other account
        (None, "high", None, [(30, 0), PHYSICS]),  # the association for this partition
        (None, "gpu", None, [(40, 4), PHYSICS]),  # the partition's QOS replaces MaxSubmitJobs
        ("debug", "gpu", None, [(40, 4), PHYSICS]),  # and outranks the job's
        ("long", "gpu", None, [(200, 0), (300, 0), PHYSICS]),  # unless that has OverPartQOS
        (None, None, "old", [(4, 0)]),  # this account's default QOS
        ("normal", None, "old", [(10, 0)]),
    ],
)
def test_only_the_limits_that_slurm_enforces_on_the_job_count(
    qos: str | None, partition: str | None, account: str | None, limits: list[tuple[int, int]]
) -> None:
    assert slurm.submit_limits(qos, partition, account) == limits


def test_an_expired_account_of_others_does_not_make_arrays_serial() -> None:
    assert slurm.array_room(None) == (100 - 5) // 2


def test_limits_that_are_not_enforced_do_not_count(tmp_path: Path) -> None:
    (tmp_path / "config").write_text("AccountingStorageEnforce = none\nMaxArraySize = 5\n")
    assert slurm.submit_limits(None) == []
    assert slurm.array_room(None) == 4


def test_newer_versions_print_a_users_name_with_the_id(tmp_path: Path) -> None:
    (tmp_path / "assoc_mgr").write_text(ASSOC_MGR.replace(" 1={", " me(1)={"))
    assert slurm.submit_limits(None, "gpu") == [(40, 4), PHYSICS]


def policy(**placement: str) -> Policy:
    return read_policy(Placement(**placement), {})


@pytest.mark.parametrize(
    ("settings", "placement", "verdict", "words"),
    [
        ({"PreemptType": "(null)"}, {}, "pass", ["off"]),
        ({}, {"partition": "high"}, "pass", ["PreemptMode=OFF"]),
        ({}, {"partition": "gpu"}, "warn", ["GraceTime=0 s", "SIGTERM", "30 s"]),
        ({"PreemptParameters": "send_user_signal"}, {}, "warn", ["SIGUSR1", "45 s"]),
        ({"PreemptType": "preempt/qos"}, {"qos": "long"}, "pass", ["GraceTime=120 s", "150 s"]),
        (
            {"PreemptType": "preempt/qos", "PreemptMode": "CANCEL"},
            {"qos": "long"},
            "warn",
            ["CANCEL"],
        ),
    ],
)
def test_the_doctor_reports_the_time_that_a_preempted_run_has(
    settings: dict[str, str], placement: dict[str, str], verdict: str, words: list[str]
) -> None:
    usual = {
        "PreemptType": "preempt/partition_prio",
        "PreemptMode": "REQUEUE",
        "KillWait": "30 sec",
    }
    finding = check_preemption(usual | settings, policy(**placement))
    assert finding.verdict == verdict
    assert all(word in finding.found for word in words), finding


def test_the_doctor_warns_of_a_qos_that_would_hold_jobs_without_gpus_forever() -> None:
    assert check_cpu_jobs(policy(), None).verdict == "pass"
    finding = check_cpu_jobs(policy(partition="gpu"), None)
    assert finding.verdict == "warn"
    assert "QOS gpu" in finding.found
    assert "cluster.cpu_jobs" in finding.advice


@pytest.mark.parametrize(("cpu_jobs", "warns"), [(None, True), ({"partition": "main"}, False)])
def test_submitting_a_stage_without_gpus_to_such_a_qos_warns(
    cpu_jobs: dict[str, str] | None, warns: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make_command(tmp_path, "sbatch", "echo Submitted batch job 7")
    make_command(tmp_path, "sacct", "exit 0")
    stage = ShardedStage(
        name="score",
        root=tmp_path / "score",
        shards=[replace(command_shard(["report"]), gpus=0)],
        cluster=ClusterConfig(partition="gpu", gpus_per_node=1, cpu_jobs=cpu_jobs),
    )
    assert stage.submit({}) == ["7"]
    assert ("QOS gpu" in capsys.readouterr().out) == warns


def test_the_doctor_warns_of_a_small_default_memory_unless_jobs_request_their_own() -> None:
    settings = {"DefMemPerCPU": "256", "SelectTypeParameters": "CR_CORE_MEMORY"}
    finding = check_memory(ClusterConfig(), settings, policy())
    assert (finding.verdict, finding.found) == ("warn", "DefMemPerCPU=256 MiB")
    assert check_memory(ClusterConfig(memory_per_cpu_gib=4), settings, policy()).verdict == "pass"
