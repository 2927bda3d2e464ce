"""The medical run's layout follows its cluster, and keeps release 0.6's command lines working."""

from pathlib import Path

import pytest

from megadistill.commands.api.inputs import load_run
from megadistill.config import CampaignConfig, ConfigError, RunConfig, dump, load, parse
from megadistill.config.cluster import ClusterConfig
from megadistill.config.schema import ParallelConfig
from megadistill.launch.job_shape import batch_shape, with_job_shape
from megadistill.launch.layout import layout
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import open_run
from megadistill.launch.workflow.campaign import Campaign
from megadistill.trainer.preflight import setting_problems
from tests.commands.test_cli import run_cli

CONFIGS = Path(__file__).parents[2] / "configs"
MEDICAL = CONFIGS / "camopd" / "medical.yaml"
RELEASED = Path(__file__).with_name("medical_0.6.yaml")


def medical(overrides: str = "") -> RunConfig:
    return load(RunConfig, MEDICAL, overrides.split())


@pytest.mark.parametrize(
    ("overrides", "engines", "engine_tp", "trainer_tp"),
    [
        ("", 4, 8, 2),
        ("precision=fp8_blockwise log.wandb=online", 4, 8, 2),
        ("student.path=./mine auto_layout=true", 4, 8, 2),
        ("student.path=Intelligent-Internet/II-Medical-8B@main", 4, 8, 2),
        ("cluster.nodes=3", 3, 8, 2),
        ("cluster.nodes=8 cluster.gpus_per_node=4", 8, 4, 2),
        ("cluster.nodes=1 cluster.gpus_per_node=6", 3, 2, 2),
        ("cluster.nodes=1 cluster.gpus_per_node=1", 1, 1, 1),
        ("rollout.tp=4", 8, 4, 2),
        ("rollout.engines=16", 16, 2, 2),
        ("parallel.recompute=none", 4, 8, 4),
        ("parallel.tp=1 parallel.dp=32", 4, 8, 1),
        ("rollout.placement=colocated rollout.memory_fraction=0.8", 4, 8, 4),
    ],
)
def test_every_gpu_samples_and_trains(overrides, engines, engine_tp, trainer_tp):
    config = medical(overrides)
    rollout = config.rollout
    assert (rollout.engines, rollout.tp, config.parallel.tp) == (engines, engine_tp, trainer_tp)
    assert not config.publishes_files
    assert not setting_problems(config)
    gpus = config.cluster.gpus_per_node
    for node in layout(config, config.cluster.nodes, gpus).nodes:
        for roles in (node.trainers, node.engines):
            assert [gpu for role in roles for gpu in role.gpus] == list(range(gpus))


@pytest.mark.parametrize(
    "overrides",
    [
        "rollout.max_staleness=2",
        "rollout.max_staleness=2 rollout.tail=carry cluster.nodes=8",
        "cluster.nodes=8 cluster.gpus_per_node=4 cluster.rollout_nodes=4",
        "cluster.gpus_per_node=4 rollout.engines=2",
        "cluster.rollout_gpus_per_node=4 rollout.engines=2",
        "rollout.engines=2 rollout.tp=8 parallel.recompute=none",
        "rollout.placement=dedicated",
        "rollout.placement=split rollout.engines=5 cluster.rollout_nodes=0",
        "rollout.memory_fraction=0.9",
        "parallel.dp=4",
        "student.path=Qwen/Qwen2.5-14B-Instruct",
        "cluster.nodes=5 parallel.pp=3",
        "teachers.general.serve={} rollout.engines=3 evaluate.heldout={}",
        str(CONFIGS / "embedded" / "_medical.yaml"),
    ],
)
def test_settings_that_rule_out_colocation_give_the_released_config(overrides):
    config = medical(overrides)
    assert config == load(RunConfig, RELEASED, overrides.split())
    layout(config, config.cluster.nodes, config.cluster.gpus_per_node)


def test_the_released_layout_is_a_file():
    file = MEDICAL.with_name("medical_dedicated.yaml")
    assert load(RunConfig, file, ["name=camopd_medical"]) == load(RunConfig, RELEASED)


def test_a_started_run_of_the_released_config_accepts_the_new_layout(tmp_path):
    run = RunDir(tmp_path)
    run.create(load(RunConfig, RELEASED))
    run.metrics_file.touch()  # From now on, only settings that do not affect results may change.
    run.create(medical())
    assert run.load_config().rollout == medical().rollout
    assert "auto_layout" not in run.config_file.read_text()


@pytest.mark.parametrize("file", [MEDICAL, MEDICAL.with_name("medical_dedicated.yaml"), RELEASED])
@pytest.mark.parametrize("override", ["rollout.max_staleness=2", "cluster.nodes=3"])
def test_a_loaded_config_takes_overrides_as_its_file_does(file, override):
    config, _ = load_run(load(RunConfig, file), [override])
    assert config == load(RunConfig, file, [override])


@pytest.mark.parametrize("file", [MEDICAL, RELEASED])
def test_a_run_directory_resumes_on_fewer_nodes_as_its_file_does(tmp_path, file):
    RunDir(tmp_path).create(load(RunConfig, file))
    overrides = with_job_shape(tmp_path, [], 3, 0) or ["cluster.nodes=3"]
    expected = load(RunConfig, file, ["cluster.nodes=3"])
    for config, _ in (load_run(tmp_path, overrides), open_run(tmp_path, overrides)):
        assert (config.rollout, config.cluster) == (expected.rollout, expected.cluster)


def test_the_layout_follows_the_resources_of_a_campaigns_stage(tmp_path):
    stage = {"command": "train", "config": str(MEDICAL), "resources": {"nodes": 3}}
    tree = {"name": "mine", "runs_dir": str(tmp_path), "stages": {"recover": stage}}
    config = Campaign.of(parse(CampaignConfig, tree)).stages["recover"].config
    assert (config.cluster.nodes, config.rollout.engines) == (3, 3)


def test_sections_may_be_objects():
    config = medical()
    sections = {
        "cluster": ClusterConfig(nodes=2, gpus_per_node=4),
        "parallel": ParallelConfig(pp=2),
        "rollout": {},
    }
    built = RunConfig(**dict(config) | sections | {"auto_layout": True})
    assert (built.rollout.engines, built.rollout.tp) == (2, 4)
    assert (built.parallel.tp, built.parallel.pp) == (4, 2)


@pytest.mark.parametrize(
    "override", ["parallel.tp=x", "rollout.tp=0", "cluster.nodes=null", "auto_layout=maybe"]
)
def test_an_invalid_setting_is_the_only_problem(override):
    with pytest.raises(ConfigError) as raised:
        medical(override)
    assert {problem.partition(": ")[0] for problem in raised.value.problems} == {
        override.partition("=")[0]
    }


def test_a_batch_job_stores_the_layout_for_its_own_nodes(monkeypatch, capsys):
    monkeypatch.delenv("SLURM_JOB_NUM_NODES", raising=False)
    assert run_cli("job-config", str(MEDICAL)) == 2
    assert "SLURM_JOB_NUM_NODES" in capsys.readouterr().err
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "3")
    assert run_cli("job-config", str(MEDICAL)) == 0
    assert capsys.readouterr().out == dump(medical("cluster.nodes=3"))
    assert run_cli("job-config", "--setup", str(MEDICAL)) == 0
    resolved, _, code = capsys.readouterr().out.partition("\n...\n")
    assert f"{resolved}\n" == dump(medical("cluster.nodes=3"))
    assert "task=(" in code
    assert with_job_shape(RELEASED, ["steps=3"], 3, 0) == ["steps=3"]


def test_a_heterogeneous_job_gets_the_released_layout():
    sizes = {f"SLURM_JOB_NUM_NODES_HET_GROUP_{group}": "2" for group in range(2)}
    shape = batch_shape({"SLURM_JOB_NUM_NODES": "2", "SLURM_HET_SIZE": "2", **sizes})
    overrides = with_job_shape(MEDICAL, [], *shape)
    assert load(RunConfig, MEDICAL, overrides) == load(RunConfig, RELEASED)
