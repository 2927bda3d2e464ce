"""A run whose tensor-parallel engine shares two emulated GPUs with two data-parallel trainers."""

import json

import pytest

from megadistill.commands.verify.loop import LOOSE
from megadistill.commands.verify.small_run import (
    WORDS,
    finish,
    make_model,
    make_models,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load
from megadistill.launch.rundir import RunDir
from tests.emulator.vllm_cpu import EVENTS, LIMITS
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


def test_the_weights_reach_one_worker_through_ipc_and_the_other_over_nccl(tmp_path, monkeypatch):
    """The run fails unless both workers confirm the checksum of every version.

    It starts on fixed answers, and scores with the same teacher in two branches.
    """
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    answers = tmp_path / "answers.jsonl"
    rows = ({"prompt": " ".join(WORDS[n : n + 8]), "answer": WORDS[n]} for n in range(30))
    answers.write_text("".join(json.dumps(row) + "\n" for row in rows))
    branch = {"pool": "all", "fixed": {"warmup": 0.75, "share": 0}}
    teachers = {"a": "general", "b": "domain", "c": "general"}
    branches = {name: branch | {"teacher": teacher} for name, teacher in teachers.items()}
    pools = {"all": {"sources": [{"kind": "file", "path": str(answers)}]}}
    make_models(tmp_path, lambda: make_model(num_hidden_layers=1))
    rollout = {
        "placement": "colocated",
        "weight_sync": "broadcast",
        "tp": 2,
        "memory_fraction": 0.95,
    }
    rollout |= {"max_num_seqs": 4, "max_model_len": 96, "vllm_options": SMALL_ENGINE}
    file = write_run(
        tmp_path,
        "colocated",
        steps=4,
        algorithm={"kind": "mopd", "branches": branches, "loss": {"kind": "forward_kl"}},
        data={"max_prompt_tokens": 64, "pools": pools},
        batch={"size": 6, "micro_batch_tokens": 64},
        checkpoint={"every": 100},
        device="cuda",
        precision="bf16",
        head="torch",
        cluster={"gpus_per_node": 2},
        rollout=rollout | {"max_tokens": 24},
        optimizer={"lr": 1e-3, "rounding": "stochastic"},
        evaluate={"every": 0},
        checks=LOOSE,
    )
    with emulated_gpus(tmp_path / "gpus", 2, ["tests.gpu.thresholds", "tests.gpu.large_cache"]):
        finish(start(train_command(file)))
    run = RunDir.of(load(RunConfig, file))
    rows = [row for row in read_metrics(run.metrics_file) if row["step"]]
    assert ["publish/gb" in row for row in rows] == [False, False, True, True]
    assert [step for step, _ in run.whole_checkpoints()] == [2, 4]
    copied = [row["switch/general/gib"] + row["switch/domain/gib"] for row in rows[1:]]
    assert copied == [2 * rows[1]["switch/domain/gib"]] * 3  # Each teacher is copied once.
    assert run.num_attempts == 1
    assert not list(run.weights.glob("*"))
    assert {file.name for file in (tmp_path / "gpus" / LIMITS).iterdir()} == {"tokens", "cache"}


def test_colocated_engines_generate_both_teachers_answers_and_then_sleep(tmp_path):
    make_models(tmp_path, lambda: make_model(num_hidden_layers=1))
    branches = {
        teacher: {"pool": pool, "teacher": teacher, "fixed": {"generate": {}}}
        for teacher, pool in (("general", "general"), ("domain", "medical"))
    }
    rollout = {"placement": "colocated", "weight_sync": "broadcast", "memory_fraction": 0.3}
    rollout |= {"max_num_seqs": 8, "max_model_len": 96, "vllm_options": SMALL_ENGINE}
    file = write_run(
        tmp_path,
        "replayed",
        steps=2,
        algorithm={"kind": "mopd", "branches": branches, "loss": {"kind": "forward_kl"}},
        checkpoint={"every": 100},
        device="cuda",
        precision="bf16",
        head="torch",
        cluster={"gpus_per_node": 1},
        rollout=rollout | {"max_tokens": 8},
        evaluate={"every": 0},
    )
    with emulated_gpus(tmp_path / "gpus", 1, ["tests.gpu.thresholds"]):
        finish(start(train_command(file)))
    run = RunDir.of(load(RunConfig, file))
    rows = [row for row in read_metrics(run.metrics_file) if row["step"]]
    assert [row["general/fixed/response_tokens"] > 0 for row in rows] == [True, True]
    assert all(row["loss"] > 0 and "publish/gb" not in row for row in rows)
    assert run.num_attempts == 1


@pytest.mark.parametrize(
    ("fraction", "at_start", "per_step"),
    [
        (0.5, [], []),
        (0.9, ["discard-cache"], ["wake-cache", "discard-cache"]),
        (
            0.95,
            ["offload-weights", "wake-weights"],
            ["wake-cache", "discard-weights", "wake-weights"],
        ),
    ],
)
def test_only_what_does_not_fit_moves_between_phases(tmp_path, fraction, at_start, per_step):
    make_models(tmp_path, lambda: make_model(num_hidden_layers=1))
    file = write_run(
        tmp_path,
        "resident",
        steps=3,
        checkpoint={"every": 100, "export": False},
        device="cuda",
        precision="bf16",
        head="torch",
        cluster={"gpus_per_node": 1},
        rollout={"placement": "colocated", "memory_fraction": fraction, "max_tokens": 8},
        evaluate={"every": 0},
        checks=LOOSE,
    )
    with emulated_gpus(tmp_path / "gpus", 1, ["tests.gpu.large_cache"]):
        (tmp_path / "gpus" / EVENTS).touch()
        finish(start(train_command(file)))
    assert (tmp_path / "gpus" / EVENTS).read_text().split() == at_start + 3 * per_step
    rows = read_metrics(RunDir.of(load(RunConfig, file)).metrics_file)[1:]
    assert [any(key.startswith("switch/") for key in row) for row in rows] == [fraction > 0.9] * 3
    # The engine samples with the weights that the sync restored.
    assert all(row[f"{row['branch']}/log_ratio_absolute"] < 0.05 for row in rows)
