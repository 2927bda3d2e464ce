"""`megadistill recover` with its default method, as Slurm jobs on two emulated GPU nodes."""

import copy
import json
import random
import sys
from itertools import product

import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.commands.verify.small_run import WORDS, make_model, make_tokenizer, save_model
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.stages import read_jobs
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.e2e.local_slurm import local_cluster
from tests.emulator.environment import emulated_environment

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.emulated,
    pytest.mark.slow,
    pytest.mark.extended,
]
TOKENIZER = make_tokenizer(WORDS)
LABELS = dict(zip(WORDS[:4], WORDS[4:8], strict=True))
ROWS = [(" ".join(w), LABELS[w[-1]]) for w in product(WORDS[10:20], WORDS[20:30], LABELS)]
GENERAL_ANSWER = " ".join(WORDS[40:43])
"""The base model's answer to everything. Models that stop early keep the job short."""
GENERAL_PROMPT = "All of these are unknown tokens"
STEPS = ("steps=48", "learning_rate=2e-3")


def chat(prompt):
    return f"<|user|> {prompt} <|end|> <|assistant|>"


def trained(model, rows):
    """Train a copy of a model on rows of one length, after earlier turns of varying length."""
    model = copy.deepcopy(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)
    rng = random.Random(0)
    for step in range(150):
        earlier = step % 2 * f"{chat(rng.randrange(30) * '<unk> ')} <unk> <|end|>"
        texts = [f"{earlier} {chat(p)} {a} <|end|>" for p, a in rng.sample(rows, 16)]
        ids_BT = torch.tensor(TOKENIZER(texts).input_ids)
        labels_BT = ids_BT.clone()
        labels_BT[:, : -len(rows[0][1].split()) - 1] = -100
        optimizer.zero_grad()
        model(input_ids=ids_BT, labels=labels_BT).loss.backward()
        optimizer.step()
    return model


def answer(model, prompt):
    ids = TOKENIZER.encode(chat(prompt))
    output = model.generate(torch.tensor([ids]), max_new_tokens=6, do_sample=False)
    return TOKENIZER.decode(output[0, len(ids) :], skip_special_tokens=True)


def write_inputs(folder):
    """Save both models and the domain's rows, and return `recover`'s arguments for them."""
    prompts = [prompt for prompt, _ in ROWS] + len(ROWS) * ["three unknown tokens"]
    base = trained(make_model(num_hidden_layers=2), [(one, GENERAL_ANSWER) for one in prompts])
    specialist = trained(base, ROWS)
    assert answer(base, GENERAL_PROMPT) == GENERAL_ANSWER != answer(specialist, GENERAL_PROMPT)
    domain = folder / "domain.jsonl"
    domain.write_text("".join(json.dumps({"prompt": p, "answer": a}) + "\n" for p, a in ROWS))
    return [
        str(save_model(specialist, folder / "specialist")),
        f"--base={save_model(base, folder / 'base')}",
        f"--domain={domain}",
    ]


def assert_both_skills(model_dir):
    returned = AutoModelForCausalLM.from_pretrained(model_dir)
    assert answer(returned, GENERAL_PROMPT) == GENERAL_ANSWER
    assert [(prompt, answer(returned, prompt)) for prompt, _ in ROWS[::21]] == ROWS[::21]


@pytest.mark.timeout(3600)
def test_the_jobs_train_on_both_nodes_and_return_a_model_with_both_skills(tmp_path):
    root = tmp_path / "out"
    with local_cluster(**emulated_environment(tmp_path / "gpus", 1)) as cluster:
        cluster.call(
            *(sys.executable, "-m", "megadistill", "recover", *write_inputs(tmp_path)),
            *(f"--output={root}", "--nodes=2", "--gpus=1"),
            *("cluster.gpu_memory_gb=80", "cluster.exclusive=false", "cluster.cpus_per_node=1"),
            *("cluster.time_minutes=60", "probes=5", *STEPS, "ifeval=0"),
        )
        (job,) = read_jobs(root / "recover" / "stages" / "evaluate")
        cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=3400)
        assert cluster.state(job) == "COMPLETED"

    assert len(list(root.rglob("*_submitted.pkl"))) == 3
    assert RunDir(root / "runs" / "conversations").load_config().cluster.nodes == 2
    outcome = Outcome.read(root)
    assert (outcome.returned, outcome.failures, outcome.split) == ("recovered", (), "test")
    assert_both_skills(outcome.model_dir)
