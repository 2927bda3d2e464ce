"""The shipped environment config on tiny models, with two replicas and stale rollouts.

It runs once under Slurm, and its second half runs again locally from a checkpoint.
"""

import json
import shutil
from itertools import groupby
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml
from transformers import AutoModelForCausalLM

import megadistill
from megadistill.commands.verify.small_run import finish, losses, start, train_command
from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report.page import write_page
from megadistill.inference.rollout.store import read_rows
from megadistill.launch.rundir import RunDir
from tests.e2e.faults import same_weights
from tests.e2e.local_slurm import shared_cluster, used_here
from tests.e2e.test_extensions_slurm import SITE
from tests.extensions.helpers import command
from tests.helpers.vocabularies import byte_level
from tests.trainer.teacher_world import logprobs, save

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

CONFIG = Path(__file__).parents[2] / "configs/embedded/environment.yaml"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("environment")
    tree = {
        "include": str(CONFIG),
        "runs_dir": str(root),
        "steps": 4,
        "student": {"path": str(save(root / "student", byte_level(), 0))},
        "teachers": {"original": {"path": str(save(root / "teacher", byte_level(), 1))}},
        "parallel": {"dp": 2},
        "rollout": {"max_tokens": 128, "max_staleness": 1},
        "checkpoint": {"every": 2, "keep": 2},
        "log": {"wandb": "off"},
        "cluster": SITE | {"nodes": 2, "cpus_per_node": 1},
    }
    (root / "run.yaml").write_text(yaml.safe_dump(tree))
    return root


@pytest.fixture(scope="module")
def run(folder):
    """A copy of the run as Slurm finished it."""
    with shared_cluster() as cluster, used_here(cluster):
        path = megadistill.submit(folder / "run.yaml", wait=True).run_dir
    return RunDir(shutil.copytree(path, folder / "copy" / path.name))


def passages(row, sampled):
    """Decode the model's turns, or the text between them."""
    tokenizer = byte_level()
    runs = groupby(zip(row["sampled"], row["response_ids"], strict=True), lambda pair: pair[0])
    return [tokenizer.decode([token for _, token in run]) for own, run in runs if own == sampled]


def test_the_first_loss_follows_from_transformers_and_the_rewards(folder, run):
    models = [AutoModelForCausalLM.from_pretrained(folder / n) for n in ("student", "teacher")]
    rows = list(read_rows(run.rollout_file(1)))
    rewards = np.reshape([row["episode"]["reward"] for row in rows], (4, 4))
    advantages = 4.0 * (rewards - rewards.mean(1, keepdims=True)).ravel()
    expected = []
    for row, advantage in zip(rows, advantages, strict=True):
        own = row["sampled"]
        ids = [*row["prompt_ids"], *row["response_ids"]]
        student, teacher = (logprobs(model, ids)[-len(own) :][own] for model in models)
        np.testing.assert_allclose(row["rollout_logprobs"][own], student, atol=1e-4)
        np.testing.assert_allclose(row["teacher_logprobs"][own], teacher, atol=1e-4)
        expected.append(-np.mean((teacher - student + advantage) * student))
    assert advantages.any()
    assert losses(run)[0][1] == pytest.approx(np.mean(expected), rel=1e-4)


def test_the_replies_are_masked_and_the_metrics_cover_both_replicas(run):
    rows = list(read_rows(run.rollout_file(4)))
    for row in rows:
        assert "Guess my number" in row["messages"][-1]["content"]
        replies = json.loads(row["episode"]["messages"])[1::2]
        assert [text.removeprefix("<|end|>") for text in passages(row, False)] == [
            f"\n<|start|>user\n{reply['content']}<|end|>\n<|start|>assistant\n" for reply in replies
        ]
    metrics = read_metrics(run.metrics_file)[4]
    assert metrics["rollout/staleness_max"] == 1
    assert metrics["game/episode/turns"] == np.mean([len(passages(row, True)) for row in rows]) > 2
    assert metrics["rollout/tokens"] == sum(row["sampled"].sum() for row in rows)
    assert metrics["rollout/reply_tokens"] == sum((~row["sampled"]).sum() for row in rows)
    assert metrics["game/episode/reward"] == metrics["game/reward/closeness"]


def test_the_report_and_data_show_mark_the_trained_tokens(run):
    assert 'class="reply"' in write_page(run, run.path / "page.html").read_text()
    code, output = command("data", "show", run.path, "--count=1")
    assert code == 0, output
    row = next(read_rows(run.rollout_file(4)))
    assert f"⟧{passages(row, False)[0]}⟦" in output


def test_a_local_run_resumes_bitwise_from_the_checkpoint_of_the_job(folder, run):
    resumed = RunDir(folder / run.path.name)
    shutil.rmtree(resumed.checkpoint(4))
    shutil.rmtree(resumed.export)
    resumed.write_progress({"step": 2, "steps": 4, "phase": "game", "done": False})
    assert "resuming after step 2" in finish(start(train_command(folder / "run.yaml")))
    assert losses(resumed) == losses(run)
    assert same_weights(resumed, run)
    for step in (3, 4):
        assert pq.read_table(resumed.rollout_file(step)) == pq.read_table(run.rollout_file(step))
