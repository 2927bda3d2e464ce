"""Runs and shards that are started by torchrun, by srun with several tasks, or from another job."""

import os

import pytest

from megadistill.launch.foreign_launchers import local_run_warning
from megadistill.launch.runtime.processes import Processes
from megadistill.launch.workflow.shards import Shard, ShardFolder, Worker
from tests.launch.fake_shard import LedgerArguments, always_fails
from tests.launch.test_roles import trainer_environment

INHERITED = {
    "RANK": "1",
    "WORLD_SIZE": "4",
    "LOCAL_RANK": "0",
    "MASTER_ADDR": "node1",
    "MASTER_PORT": "61007",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
    "WANDB_SERVICE": "3-1234-unix-/tmp/wandb-1234/socket",
}


def test_a_trainer_joins_neither_torchruns_store_nor_another_programs_wandb_service():
    environment = trainer_environment(INHERITED | {"WANDB_ENTITY": "lab"})
    assert not {"TORCHELASTIC_USE_AGENT_STORE", "WANDB_SERVICE"} & environment.keys()
    assert (environment["RANK"], environment["WANDB_ENTITY"]) == ("0", "lab")


def test_a_shard_is_no_rank_of_the_task_that_starts_it(tmp_path, monkeypatch):
    for name, value in INHERITED.items():
        monkeypatch.setenv(name, value)
    environments = []
    monkeypatch.setattr(Processes, "start", lambda *args: environments.append(args[3]))
    folder = ShardFolder(tmp_path / "shard")
    arguments = LedgerArguments(ledger=tmp_path / "ledger")
    folder.create(Shard(function=always_fails, arguments=arguments, label="fit"))
    Worker(slots=1, tries=1).start(folder)
    (environment,) = environments
    assert not INHERITED.keys() & environment.keys()
    assert environment["PATH"] == os.environ["PATH"]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, None),
        ({"SLURM_JOB_NUM_NODES": "1", "WORLD_SIZE": "8"}, None),
        ({"SLURM_JOB_NUM_NODES": "4", "SLURM_STEP_NUM_TASKS": "1"}, None),
        ({"SLURM_JOB_NUM_NODES": "4"}, "4 nodes"),
        ({"SLURM_JOB_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "16"}, "one of 16"),
        ({"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "8"}, "one of 8"),
    ],
)
def test_a_local_run_warns_if_its_job_expects_it_to_span_tasks_or_nodes(variables, expected):
    warning = local_run_warning(variables)
    if expected is None:
        assert warning is None
    else:
        assert expected in warning
        assert "megadistill node" in warning
