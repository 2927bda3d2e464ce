"""`megadistill specialize` and its presets on a tiny model, checked with transformers."""

import json
import subprocess
import sys
from itertools import product
from statistics import fmean

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.verify.small_run import WORDS, make_model, save_model
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.stages import read_jobs
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.e2e.local_slurm import local_cluster
from tests.emulator.environment import emulated_environment

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.slow, pytest.mark.timeout(1200)]
LABELS = dict(zip(WORDS[:4], WORDS[4:8], strict=True))
"""The last word of a domain prompt -> its answer."""
GENERAL_ANSWER = [*WORDS[100:106], "<|end|>"]
"""The base model's response to every prompt."""


def chat_ids(tokenizer, messages):
    return tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)


def chats_in(file):
    return [json.loads(line)["messages"] for line in file.read_text().splitlines()]


def make_base(directory):
    """Train a model that has a general ability to lose."""
    model = make_model(num_hidden_layers=2)
    tokenizer = AutoTokenizer.from_pretrained(save_model(model, directory))
    answer = tokenizer.convert_tokens_to_ids(GENERAL_ANSWER)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    for step in range(80):
        # The tokenizer knows no word of the packaged general prompts.
        prompts = ["unknown " * (3 + step % 40), " ".join([WORDS[step % 30]] * (3 + step % 40))]
        chats = ([{"role": "user", "content": prompt}] for prompt in prompts)
        ids_BT = torch.tensor([[*chat_ids(tokenizer, chat), *answer] for chat in chats])
        labels_BT = ids_BT.clone()
        labels_BT[:, : -len(answer)] = -100
        model(ids_BT, labels=labels_BT).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return save_model(model, directory)


def greedy(model, tokenizer, messages):
    """Return the tokens of the greedy answer."""
    prompt = chat_ids(tokenizer, messages)
    (ids,) = model.generate(torch.tensor([prompt]), max_new_tokens=8, do_sample=False)
    return tokenizer.convert_ids_to_tokens(ids[len(prompt) :])


@torch.no_grad()
def label_loss(path, tokenizer, chats):
    """Compute a model's mean loss on the labels, which does not require them to rank first."""
    ids_BT = torch.tensor(tokenizer.apply_chat_template(chats, return_dict=False))
    logits_BV = AutoModelForCausalLM.from_pretrained(path)(ids_BT[:, :-2]).logits[:, -1]
    return torch.nn.functional.cross_entropy(logits_BV, ids_BT[:, -2]).item()


def specialize(output, *settings):
    command = [
        *(sys.executable, "-m", "megadistill", "specialize", output.parent / "base"),
        *("--data", output.parent / "rows.jsonl", "--output", output),
        *(*settings, "learning_rate=2e-3", "ifeval=0"),
    ]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (output / "results.json").exists(), finished.stdout + finished.stderr
    outcome = Outcome.read(output)
    assert outcome.failures == ()
    assert finished.returncode == (0 if outcome.passed else 1), finished.stderr
    return outcome


def model_path(outcome, key):
    paths = {candidate.label: candidate.path for candidate in outcome.candidates}
    return outcome.model_dir if key == outcome.returned else paths[outcome.models[key]]


def scores(output, key):
    """Return a model's domain score, which must be the reported one, and its general score."""
    outcome = Outcome.read(output)
    path = model_path(outcome, key)
    model = AutoModelForCausalLM.from_pretrained(path)
    tokenizer = AutoTokenizer.from_pretrained(path)
    reported = outcome.metrics["domain"].figures[key]
    learned = fmean(
        greedy(model, tokenizer, [question]) == [label["content"], "<|end|>"]
        for question, label in chats_in(output / "data" / "test.jsonl")[: reported.count]
    )
    assert learned == pytest.approx(reported.value)
    general = [[{"role": "user", "content": "unknown " * length}] for length in range(4, 36, 2)]
    return learned, fmean(greedy(model, tokenizer, chat) == GENERAL_ANSWER for chat in general)


def general_kl(outcome, key):
    return outcome.metrics["general_kl"].figures[key].value


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    directory = tmp_path_factory.mktemp("specialize")
    make_base(directory / "base")
    rows = (
        {"prompt": " ".join(words), "answer": LABELS[words[-1]]}
        for words in product(WORDS[10:24], WORDS[24:38], LABELS)
    )
    (directory / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return directory


@pytest.fixture(scope="module")
def default(folder):
    # The contexts hide the deciding word among many, so this model needs more steps than in SFT.
    return specialize(folder / "auto", "steps=192")


@pytest.fixture(scope="module")
def fitted(folder):
    return specialize(folder / "fit", "--method=fit", "steps=64")


def test_the_returned_model_knows_the_domain_and_acts_like_the_base_elsewhere(folder, default):
    assert default.returned == "specialized", default.summary
    assert list(default.models) == ["base", "specialized"]
    assert scores(folder / "auto", "base") == (0, 1)
    assert scores(folder / "auto", "specialized") == (1, 1)


@pytest.mark.extended
def test_more_minutes_continue_a_run_with_a_deadline(folder):
    run = RunDir(folder / "timed" / "runs" / "conversations")
    specialize(folder / "timed", "--minutes=0.1", "steps=400")
    first = run.read_result()
    outcome = specialize(folder / "timed", "--minutes=0.6", "steps=400")
    second = run.read_result()
    assert (first.ending.minutes, second.ending.minutes) == (0.1, 0.6)
    assert second.ending.step > first.ending.step
    returned, last = map(AutoModelForCausalLM.from_pretrained, (outcome.model_dir, run.export))
    torch.testing.assert_close(returned.state_dict(), last.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
def test_the_mixture_trains_in_fp8_and_logs_to_wandb(folder):
    specialize(folder / "fp8", "steps=4", "--fp8=blockwise", "--wandb=offline")
    run = RunDir(folder / "fp8" / "runs" / "conversations")
    assert run.load_config().precision == "fp8_emulated_blockwise"
    tokenizer = AutoTokenizer.from_pretrained(run.export)
    domain = chats_in(folder / "fp8" / "data" / "test.jsonl")
    assert label_loss(run.export, tokenizer, domain) < label_loss(
        folder / "base", tokenizer, domain
    )
    assert list(run.path.glob("wandb/offline-run-*/*.wandb"))


@pytest.mark.extended
@pytest.mark.slurm
@pytest.mark.emulated
@pytest.mark.timeout(3600)
def test_a_slurm_job_specializes_in_fp8_on_an_emulated_gpu(folder):
    root = folder / "job"
    environment = emulated_environment(folder / "gpus", 1, ["tests.gpu.small_verify"])
    with local_cluster(**environment) as cluster:
        cluster.call(
            *(sys.executable, "-m", "megadistill", "specialize", str(folder / "base")),
            *(f"--data={folder / 'rows.jsonl'}", f"--output={root}", "--nodes=1", "--gpus=1"),
            *("--fp8=current", "steps=64", "learning_rate=2e-3", "ifeval=0"),
            *("cluster.gpu_memory_gb=80", "cluster.exclusive=false", "cluster.cpus_per_node=1"),
            "cluster.time_minutes=120",
        )
        (job,) = read_jobs(root / "specialize" / "stages" / "evaluate")
        cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=3400)
        assert cluster.state(job) == "COMPLETED"
    config = RunDir(root / "runs" / "conversations").load_config()
    assert (config.precision, config.on_gpu) == ("fp8_current", True)
    outcome = Outcome.read(root)
    assert (outcome.returned, outcome.failures) == ("specialized", ())
    tokenizer = AutoTokenizer.from_pretrained(outcome.model_dir)
    domain = chats_in(root / "data" / "domain_test.jsonl")
    before = label_loss(folder / "base", tokenizer, domain)
    assert label_loss(outcome.model_dir, tokenizer, domain) < before / 2


@pytest.mark.extended  # In CI, the presets run with scripted engines, in recipes/pipeline.
def test_sft_forgets_what_its_fit_and_the_default_method_keep(folder, fitted, default):
    assert fitted.returned == "fit", fitted.summary
    assert list(fitted.models) == ["base", "sft", "fit"]
    assert scores(folder / "fit", "sft") == (1, 0)
    learned, kept = scores(folder / "fit", "fit")
    assert learned >= 0.85
    assert kept == 1
    assert fitted.headlines["fit_general_kl_difference"].figure.high < 0
    assert general_kl(default, "specialized") < 0.1 * general_kl(fitted, "sft")


@pytest.mark.extended
def test_raft_makes_the_labels_more_likely_and_forgets_less_than_sft(folder, fitted):
    """This teacher ignores the reference in its prompt, so the labels need not rank first."""
    output = folder / "raft"
    outcome = specialize(output, "--method=raft", "steps=64", "max_tokens=4")
    tokenizer = AutoTokenizer.from_pretrained(folder / "base")
    domain = chats_in(output / "data" / "domain_test.jsonl")
    before = label_loss(folder / "base", tokenizer, domain)
    assert label_loss(model_path(outcome, "raft"), tokenizer, domain) < before - 0.5
    assert general_kl(outcome, "raft") < 0.1 * general_kl(fitted, "sft")
    _, kept = scores(output, "raft")
    assert kept == 1
