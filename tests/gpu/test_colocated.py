"""A run whose tensor-parallel engine shares two emulated GPUs with two data-parallel trainers."""

import pytest

from megadistill.config import RunConfig, load
from megadistill.metrics import read_metrics
from megadistill.rundir import RunDir
from megadistill.verify.loop import LOOSE
from megadistill.verify.small_run import (
    finish,
    make_model,
    make_models,
    start,
    train_command,
    write_run,
)
from tests.emulator.vllm_cpu import LIMITS
from tests.gpu.conftest import SMALL_ENGINE, emulated_gpus

pytestmark = [
    pytest.mark.emulated,
    pytest.mark.extended,  # In CI, e2e/test_readme_cluster.py has this weight sync.
    pytest.mark.megatron,
    pytest.mark.vllm,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]


def test_the_weights_reach_one_worker_through_ipc_and_the_other_over_nccl(tmp_path):
    """The run fails unless both workers confirm the checksum of every version."""
    make_models(tmp_path, lambda: make_model(num_hidden_layers=1))
    rollout = {"placement": "colocated", "publish": "broadcast", "tp": 2, "memory_fraction": 0.3}
    rollout |= {"max_num_seqs": 4, "max_model_len": 96, "vllm_options": SMALL_ENGINE}
    file = write_run(
        tmp_path,
        "colocated",
        steps=2,
        device="cuda",
        precision="bf16",
        head="torch",
        cluster={"gpus_per_node": 2},
        rollout=rollout | {"max_tokens": 24},
        optimizer={"lr": 1e-3, "rounding": "stochastic"},
        evaluate={"every": 0},
        checks=LOOSE,
    )
    with emulated_gpus(tmp_path / "gpus", 2, ["tests.gpu.thresholds"]):
        finish(start(train_command(file)))
    run = RunDir.of(load(RunConfig, file))
    rows = [row for row in read_metrics(run.metrics_file) if row["step"]]
    assert [row["publish/gb"] > 0 for row in rows] == [True, True]
    assert run.num_attempts == 1
    assert not list(run.weights.glob("*"))
    assert {file.name for file in (tmp_path / "gpus" / LIMITS).iterdir()} == {"tokens", "cache"}
