"""`megadistill specialize` with its default method on a tiny model, checked with transformers."""

import json
import subprocess
import sys
from itertools import product
from statistics import fmean

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.pipelines.outcome import Outcome
from megadistill.verify.small_run import WORDS, make_model, save_model

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.slow]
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


@pytest.mark.timeout(1200)
@pytest.mark.core
def test_the_returned_fit_knows_the_domain_and_acts_like_the_base_model_elsewhere(tmp_path):
    base = make_base(tmp_path / "base")
    rows = (
        {"prompt": " ".join(words), "answer": LABELS[words[-1]]}
        for words in product(WORDS[10:24], WORDS[24:38], LABELS)
    )
    data = tmp_path / "rows.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    output = tmp_path / "out"
    command = [
        *(sys.executable, "-m", "megadistill", "specialize", base),
        *("--data", data, "--output", output, "--minutes", "0.1"),  # The smallest plan.
        *("steps=64", "learning_rate=2e-3", "max_tokens=4"),
    ]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stdout + finished.stderr

    outcome = Outcome.read(output)
    assert outcome.returned == "fit", outcome.summary
    assert list(outcome.models) == ["base", "sft", "fit", "raft"]
    paths = {candidate.label: candidate.path for candidate in outcome.candidates}
    paths = {key: paths[label] for key, label in outcome.models.items()}
    paths["fit"] = outcome.model_dir
    tokenizer = AutoTokenizer.from_pretrained(outcome.model_dir)
    reported = outcome.metrics["domain"].figures
    domain = chats_in(output / "data" / "domain_test.jsonl")[: reported["fit"].count]
    general = chats_in(output / "data" / "general_test.jsonl")[:16]
    learned = {}
    kept = {}
    for key, path in paths.items():
        model = AutoModelForCausalLM.from_pretrained(path)
        learned[key] = fmean(
            greedy(model, tokenizer, [question]) == [label["content"], "<|end|>"]
            for question, label in domain
        )
        kept[key] = fmean(greedy(model, tokenizer, chat) == GENERAL_ANSWER for chat in general)

    assert learned == pytest.approx({key: figure.value for key, figure in reported.items()})
    assert (learned["base"], learned["sft"]) == (0, 1)
    assert learned["fit"] >= 0.85  # It is refitted below 0.9, but on other, noisy rows.
    assert (kept["base"], kept["sft"], kept["fit"]) == (1, 0, 1)
    assert outcome.headlines["fit_general_kl_difference"].figure.high < 0
    # This teacher ignores the reference in its prompt, so RAFT only makes the labels more likely.
    before, after = (label_loss(paths[key], tokenizer, domain) for key in ("base", "raft"))
    assert after < before - 0.5
    kls = outcome.metrics["general_kl"].figures
    assert kls["raft"].value < 0.1 * kls["sft"].value
    assert kept["raft"] == 1
