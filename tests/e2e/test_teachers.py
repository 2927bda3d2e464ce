"""A served teacher, another tokenizer and rewards in one run, with partial rollouts and real vLLM."""

import json
import sys
from collections import Counter

import numpy as np
import psutil
import pytest
import torch
import yaml
from transformers import GPT2Config, GPT2LMHeadModel

from megadistill.commands.verify.small_run import finish, losses, start, train_command
from megadistill.common.metrics import read_metrics
from megadistill.inference.rollout.store import read_rows
from megadistill.launch.rundir import RunDir, is_whole
from tests.e2e.faults import MODULES, same_rollouts
from tests.e2e.local_slurm import shared_cluster, wait_until
from tests.forking.processes import working_process
from tests.helpers.vocabularies import TEXTS, byte_level
from tests.trainer.teacher_world import logprobs, run_tree, save
from tests.trainer.test_teachers import PARITY

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

NUM_STEPS = 12
RESPONSES = 3


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Save the student, a GPT-2 that only vLLM can run, and a teacher with another tokenizer."""
    root = tmp_path_factory.mktemp("teachers")
    tokenizer = byte_level()
    student = save(root / "student", tokenizer, 0)
    # With a tenth of the tokens as stop tokens, the responses to a prompt end at different times.
    stops = [tokenizer.eos_token_id, *range(30)]
    (student / "generation_config.json").write_text(json.dumps({"eos_token_id": stops}))
    save(root / "other", byte_level(315, TEXTS, headers=True), 2)
    torch.manual_seed(1)
    shape = {"n_embd": 64, "n_layer": 1, "n_head": 2, "bos_token_id": None, "eos_token_id": None}
    GPT2LMHeadModel(GPT2Config(vocab_size=len(tokenizer), **shape)).save_pretrained(root / "gpt2")
    tokenizer.save_pretrained(root / "gpt2")
    return root


def write_config(folder, name):
    tree = run_tree(folder, {"path": str(folder / "gpt2"), "serve": {}}, name)
    tree["teachers"]["other"] = {"path": str(folder / "other"), "tokenizer": "own"}
    tree["data"]["pools"] = dict.fromkeys(("main", "other", "task"), tree["data"]["pools"]["main"])
    tree["algorithm"]["branches"] |= {
        "other": {"pool": "other", "teacher": "other"},
        "task": {"pool": "task", "rewards": PARITY},
    }
    tree |= {
        "steps": NUM_STEPS,
        "student": {"path": str(folder / "student")},
        "batch": {"size": 6, "responses": RESPONSES},
        "parallel": {"dp": 2},
        "rollout": {"max_tokens": 48, "tail": "carry", "max_staleness": 1, "carry": {"after": 0.5}},
        "checkpoint": {"every": 2},
        "cluster": {"nodes": 2, "cpus_per_node": 1},
    }
    file = folder / f"{name}.yaml"
    file.write_text(yaml.safe_dump(json.loads(json.dumps(tree))))
    return file


@pytest.fixture(scope="module")
def local(folder):
    finish(start(train_command(write_config(folder, "local"))))
    return RunDir(folder / "local")


def test_served_scores_match_transformers(folder, local):
    model = GPT2LMHeadModel.from_pretrained(folder / "gpt2")
    rows = [row for file in local.rollout_files() for row in read_rows(file)]
    for row in (served := [row for row in rows if row["branch"] == "main"]):
        expected = logprobs(model, [*row["prompt_ids"], *row["response_ids"]])
        np.testing.assert_allclose(
            row["teacher_logprobs"], expected[-len(row["response_ids"]) :], atol=1e-4
        )
    assert len(served) == NUM_STEPS * 2 * RESPONSES
    assert read_metrics(local.metrics_file)[0]["noise/big/engines"] < 1e-4


def test_rewarded_groups_stay_whole_while_other_responses_are_carried_alone(local):
    sizes = {"task": Counter(), "main": Counter()}
    for step, file in enumerate(local.rollout_files()):
        for row in read_rows(file):
            sizes.get(row["branch"], Counter())[step, row["prompt_id"]] += 1
    assert {size % RESPONSES for size in sizes["task"].values()} == {0}
    assert {size % RESPONSES for size in sizes["main"].values()} != {0}
    assert sizes["task"].total() == NUM_STEPS * 2 * RESPONSES
    groups_per_step = Counter(step for step, _ in sizes["task"])
    assert set(groups_per_step.values()) != {2}


def test_a_slurm_job_whose_teacher_dies_resumes_exactly(folder, local):
    run = RunDir(folder / "slurm")
    log = folder / "job.log"
    with shared_cluster(MEGADISTILL_PYTHON=sys.executable) as cluster:
        job = cluster.call(
            *("sbatch", "--parsable", "--nodes=2", f"--output={log}", "--open-mode=append"),
            *("slurm/camopd_medical.sh", str(write_config(folder, "slurm"))),
        )
        wait_until(lambda: run.teacher_file(0).exists(), log.read_text, 800)
        proxy = min(
            (
                process
                for process in psutil.process_iter(["cmdline"])
                if {MODULES["teacher"], str(run.path)} <= {*(process.info["cmdline"] or ())}
            ),
            key=psutil.Process.create_time,
        )
        teacher = working_process(proxy)
        wait_until(lambda: run.read_progress().step >= 3, log.read_text, 800)
        teacher.suspend()
        wait_until(lambda: any(map(is_whole, run.checkpoints())), log.read_text, 800)
        teacher.kill()
        cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=800)
        assert cluster.state(job) == "COMPLETED", log.read_text()[-4000:]
    assert "teacher-0 was killed" in log.read_text()
    assert "resuming after step" in log.read_text()
    assert losses(run) == losses(local)
    assert same_rollouts(run, local)
