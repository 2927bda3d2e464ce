"""What jobs with and without GPUs request: partition, account, QOS, GRES, memory and further options."""

import os
import re
from pathlib import Path
from typing import Any

import pytest

from megadistill.config import ConfigError, read_tree
from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import WorkConfig
from megadistill.launch import slurm
from megadistill.launch.workflow.commands import with_resources
from tests.launch.configs import make_config
from tests.launch.test_submit import ROOT, make_command

GPU_SITE = {"partition": "gpu", "account": "lab", "qos": "gpu", "constraint": "h100"}
PLACE = ("partition", "account", "qos", "constraint")


def options(cluster: ClusterConfig | None = None, **settings: Any) -> dict[str, str]:
    script = slurm.batch_executor("job", cluster or ClusterConfig(**settings), ROOT).script()
    found = re.findall(r"^#SBATCH --([\w-]+)=?(.*)$", script, re.MULTILINE)
    assert len(dict(found)) == len(found), "an option is given twice"
    return dict(found)


def place(found: dict[str, str]) -> list[str | None]:
    return [found.get(key) for key in PLACE]


def test_only_jobs_without_gpus_go_to_the_cpu_partition() -> None:
    site = {**GPU_SITE, "cpu_jobs": {"partition": "cpu"}}
    assert place(options(**site, gpus_per_node=1)) == ["gpu", "lab", "gpu", "h100"]
    assert place(options(**site)) == ["cpu", "lab", None, None]
    assert place(options(**GPU_SITE)) == ["gpu", "lab", "gpu", "h100"]


def test_the_variables_for_cpu_jobs_override_those_for_all(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PARTITION", "ACCOUNT", "QOS", "CONSTRAINT", "RESERVATION"):
        monkeypatch.setenv(f"SBATCH_{name}", "mine")
    monkeypatch.setenv("MEGADISTILL_CPU_PARTITION", "serial")
    site = {**GPU_SITE, "cpu_jobs": {"partition": "cpu", "account": "lab-cpu"}}
    with_gpus, without = options(**site, gpus_per_node=1), options(**site)
    assert [*place(with_gpus), with_gpus["reservation"]] == ["mine"] * 5
    assert place(without) == ["serial", "lab-cpu", None, None]
    assert "reservation" not in without


def test_a_stages_own_partition_holds_without_gpus_too() -> None:
    site = ClusterConfig(**GPU_SITE, cpu_jobs={"partition": "cpu", "qos": "cpu"})
    work = WorkConfig(command="report", resources={"partition": "bigmem", "account": "other"})
    assert place(options(with_resources(site, work))) == ["bigmem", "other", "cpu", None]


@pytest.mark.parametrize(
    ("settings", "variable", "gres", "per_node"),
    [
        ({"gpus_per_node": 2, "gpu_type": "h100"}, "", None, "h100:2"),
        ({"gpus_per_node": 2, "gpu_type": "h100", "gpu_option": "gres"}, "", "gpu:h100:2", None),
        (
            {"gpus_per_node": 1, "gpu_option": "gres", "sbatch_options": ["--gres=ssd:9"]},
            "",
            "gpu:1,ssd:9",
            None,
        ),
        ({"gpus_per_node": 1}, "gpu:a100:8,ssd:9", "gpu:a100:1,ssd:9", None),
        ({"gpus_per_node": 1}, "ssd:9", "ssd:9", "1"),
        ({"gpu_option": "gres"}, "gpu:8", None, None),
    ],
)
def test_a_job_requests_its_own_number_of_gpus_in_the_sites_form(
    settings: dict[str, Any],
    variable: str,
    gres: str | None,
    per_node: str | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SBATCH_GRES", variable)
    found = options(**settings)
    assert (found.get("gres"), found.get("gpus-per-node")) == (gres, per_node)


@pytest.mark.parametrize(
    ("settings", "memory"),
    [
        ({"gpus_per_node": 2}, {"mem": "128G"}),
        ({}, {"mem-per-cpu": "4G"}),
        ({"gpus_per_node": 2, "memory_gib": 20}, {"mem": "20G"}),
        ({"exclusive": True}, {"mem": "0"}),
        ({"exclusive": True, "request_memory": False}, {}),
        ({"exclusive": True, "sbatch_options": ["--mem-per-gpu=9G"]}, {"mem-per-gpu": "9G"}),
    ],
)
def test_a_job_makes_one_memory_request(settings: dict[str, Any], memory: dict[str, str]) -> None:
    site = {"exclusive": False, "memory_per_gpu_gib": 64, "memory_per_cpu_gib": 4}
    assert {k: v for k, v in options(**site | settings).items() if k.startswith("mem")} == memory


@pytest.mark.parametrize(
    ("settings", "cpus"),
    [
        ({}, "32"),
        ({"cpus_per_node": 6}, "6"),
        ({"gpus_per_node": 0}, None),
        ({"exclusive": True}, None),
        ({"sbatch_options": ["--cpus-per-gpu=9"]}, None),
    ],
)
def test_a_job_on_a_shared_node_requests_cpus_for_its_gpus(settings, cpus):
    site = {"exclusive": False, "gpus_per_node": 8}
    assert options(**site | settings).get("cpus-per-task") == cpus


def test_the_result_job_of_exclusive_jobs_does_not_rely_on_the_default_memory() -> None:
    found = options(ClusterConfig(gpus_per_node=8).report_job())
    assert found["mem"] == "4G"
    assert not {"exclusive", "gpus-per-node"} & found.keys()


def test_every_shipped_evaluation_and_refinement_requests_memory() -> None:
    files = [*ROOT.glob("configs/eval/*.yaml"), *ROOT.glob("configs/refine/*.yaml")]
    sections = {
        file.name: tree["cluster"] for file in files if (tree := read_tree(file)).get("cluster")
    }
    assert sections
    for name, section in sections.items():
        cluster = ClusterConfig(**section)
        for job in (cluster, cluster.model_copy(update={"gpus_per_node": 0}), cluster.report_job()):
            assert {"mem", "mem-per-cpu"} & options(job).keys(), name


def test_further_options_are_passed_on_and_replace_ours() -> None:
    site = {"sbatch_options": ["--comment=two words", "--exclusive=user", "--no-kill"]}
    found = options(**site)
    assert (found["comment"], found["exclusive"], found["no-kill"]) == ("'two words'", "user", "")
    assert "comment" not in options(**site, cpu_jobs={"sbatch_options": []})


@pytest.mark.parametrize(
    ("option", "hint"),
    [
        ("-p gpu", "--name=value"),
        ("--comment=a\nid", "--name=value"),
        ("--partition=gpu", "cluster.partition"),
        ("--gres=ssd:1,gpu:8", "cluster.gpu_option"),
        ("--no-requeue", "cluster.requeue"),
        ("--array=0-3", "--array"),
    ],
)
def test_an_option_that_cannot_work_is_rejected(option: str, hint: str) -> None:
    for section in ({"sbatch_options": [option]}, {"cpu_jobs": {"sbatch_options": [option]}}):
        with pytest.raises(ConfigError, match=f"sbatch_options.*{hint}"):
            make_config(cluster=section)


@pytest.mark.integration
def test_sbatch_and_squeue_reach_the_controller_that_the_user_has_chosen(
    refusing: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = {"SLURM_CONF_SERVER": "ctl:6817", "SBATCH_CLUSTERS": "east", "SBATCH_WCKEY": "key"}
    for name, value in kept.items():
        monkeypatch.setenv(name, value)
    make_command(
        refusing / "bin", "sbatch", 'env >"$0.env"; echo Submitted batch job 7 on cluster east'
    )
    make_command(refusing / "bin", "squeue", '[[ $SLURM_CLUSTERS == east ]] && echo "7 7 PENDING"')
    executor = slurm.batch_executor("job", ClusterConfig(), refusing)
    assert slurm.submit_task(executor, os.getpid).job_id == "7"
    seen = (refusing / "bin" / "sbatch.env").read_text().splitlines()
    assert {f"{name}={value}" for name, value in kept.items()} <= set(seen)
    assert slurm.live_jobs(0) == {"7": "PENDING"}
    monkeypatch.setenv("SLURM_CLUSTERS", "east,west")
    with pytest.raises(slurm.SubmissionError, match=r"SLURM_CLUSTERS.*east,west"):
        slurm.submit_task(executor, os.getpid)


def test_variables_in_the_names_that_sbatch_reads_are_expanded(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("SITE", "a")
    site = {key: f"$SITE-{key}" for key in PLACE}
    expected = [f"a-{key}" for key in PLACE]
    found = options(**site, gpus_per_node=2, gpu_type="${NO_TYPE:-h100}")
    assert [*place(found), found["gpus-per-node"]] == [*expected, "h100:2"]
    assert place(options(cpu_jobs=site)) == expected
    assert "qos" not in options(qos="${NO_QOS:-}")
    assert not caplog.text
    assert "$NO_PARTITION" in options(partition="$NO_PARTITION")["partition"]
    assert "$NO_PARTITION" in caplog.text
