"""A run whose teachers write their own answers on real engines, against transformers in float64."""

import shutil
import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.commands.verify.small_run import (
    finish,
    make_models,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.stopping import STOPPED

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]

REPLAYED = {
    "algorithm": {
        "kind": "mopd",
        "branches": {
            "general": {
                "pool": "general",
                "teacher": "general",
                "fixed": {"generate": {"temperature": 0, "max_tokens": 5}},
            },
            "domain": {"pool": "medical", "teacher": "domain", "fixed": {"generate": {}}},
        },
        "loss": {"kind": "forward_kl"},
    },
    "steps": 9,
    "parallel": {"dp": 2},
    "checkpoint": {"every": 9, "export": False},
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("generated")
    make_models(folder)
    finish(start(train_command(write_run(folder, "replayed", **REPLAYED))))
    return RunDir(folder / "runs" / "replayed")


def model_of(run, name):
    return AutoModelForCausalLM.from_pretrained(run.path.parents[1] / name, dtype=torch.float64)


def trained_rows(run, branch, steps=range(1, 10)):
    rows = [row for step in steps for row in pq.read_table(run.rollout_file(step)).to_pylist()]
    return [row for row in rows if row["branch"] == branch]


def logprobs(model, row):
    ids = torch.tensor(row["prompt_ids"] + row["response_ids"])
    return model(ids[None]).logits[0, len(row["prompt_ids"]) - 1 : -1].log_softmax(-1).detach()


def batches(run, branch):
    return {file: file.read_bytes() for file in (run.path / "answers" / branch).iterdir()}


def test_greedy_answers_are_the_teachers_and_truncated_ones_have_no_end_token(run):
    teacher, student = model_of(run, "general"), model_of(run, "domain")
    rows = trained_rows(run, "general")
    assert len(rows) == 18
    for row in rows:
        assert logprobs(teacher, row).argmax(-1).tolist() == row["response_ids"]
    assert any(logprobs(student, row).argmax(-1).tolist() != row["response_ids"] for row in rows)
    truncated = [row for row in rows if row["finish_reason"] == "length"]
    assert {len(row["response_ids"]) for row in truncated} == {5}


def test_sampled_answers_are_not_greedy(run):
    teacher = model_of(run, "domain")
    rows = trained_rows(run, "domain")
    assert all(logprobs(teacher, row).argmax(-1).tolist() != row["response_ids"] for row in rows)


def test_the_first_loss_is_the_forward_kl_on_these_answers(run):
    teacher, student = model_of(run, "general"), model_of(run, "domain")
    divergences = []
    for row in trained_rows(run, "general", [1]):  # The domain's teacher is still the student.
        target_RV = logprobs(teacher, row)
        divergences.append((target_RV.exp() * (target_RV - logprobs(student, row))).sum(-1).mean())
    expected = torch.stack(divergences).mean().item()
    assert read_metrics(run.metrics_file)[1]["loss"] == pytest.approx(expected, rel=1e-3)


def test_only_the_prompts_that_are_drawn_get_an_answer(run):
    for branch in ("general", "domain"):
        tables = [pa.ipc.open_file(data).read_all() for data in batches(run, branch).values()]
        answered = sorted(pa.concat_tables(tables)["prompt_id"].to_pylist())
        assert answered == sorted(row["prompt_id"] for row in trained_rows(run, branch))


@pytest.mark.timeout(1200)
def test_a_lost_batch_is_sampled_again_and_the_others_are_kept(run):
    folder = run.path.parents[1]
    other = RunDir(folder / "runs" / "interrupted")
    config = write_run(folder, "interrupted", **REPLAYED | {"parallel": {}})
    other.create(load(RunConfig, config))
    shutil.copytree(run.path / "answers", other.path / "answers")
    lost, *kept = batches(other, "domain")
    lost.unlink()
    written = [file.stat().st_mtime_ns for file in kept]
    finish(start(train_command(config)))
    assert [file.stat().st_mtime_ns for file in kept] == written
    assert lost.read_bytes() == (run.path / "answers" / "domain" / lost.name).read_bytes()
    losses = [[row["loss"] for row in read_metrics(one.metrics_file)[1:]] for one in (run, other)]
    assert losses[1] == pytest.approx(losses[0], rel=1e-3)


@pytest.mark.timeout(1200)
def test_a_request_to_stop_does_not_wait_for_the_answers(run):
    folder = run.path.parents[1]
    other = RunDir(folder / "runs" / "stopped")
    process = start(train_command(write_run(folder, "stopped", **REPLAYED)))
    while not list((other.path / "logs").glob("trainer-*.log")):
        assert process.poll() is None
        time.sleep(0.01)
    other.request_stop("asked")
    output, _ = process.communicate()
    assert process.returncode == STOPPED, output
    assert not list(other.path.glob("answers/domain/*"))
