"""Tiny chat models and files of rows, for tests of a whole fit."""

import json
import random
from dataclasses import dataclass
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.verify.small_run import WORDS, make_model, make_tokenizer
from megadistill.common.locate import locate
from megadistill.recipes.fit.calibration import PACKAGED_PROMPTS
from tests.recipes.fit.models import fine_tuned, kl

SMALL = {"tokens": 400, "answer_tokens": 6}
OPTIONS = ["--tokens", "400", "--answer-tokens", "6"]
SINGLE_PROMPTS = "contexts=false"
"""The setting for a comparison with the weight average on single prompts. Learning to ignore a
context moves these random models ten times as far as the average is from either of them.
"""


@dataclass(frozen=True)
class ChatModels:
    base: Path
    specialist: Path
    domain: Path
    """A file of 200 questions with answers."""

    def arguments(self, target):
        """Return the arguments of `convert fit` for a small fit."""
        words = [self.specialist, target, "--base", self.base, "--domain", self.domain, *OPTIONS]
        return list(map(str, words))


def packaged_rows():
    lines = locate("data", PACKAGED_PROMPTS).read_text(encoding="utf-8").splitlines()
    return [json.loads(line) for line in lines]


def write_rows(file, rows):
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return file


def questions(count, words=WORDS[:100], *, answered=True):
    """Return rows of random words. The number at the start makes each prompt different."""
    generator = random.Random(0)
    rows = []
    for number in range(count):
        start = [words[number % len(words)], words[number // len(words)]]
        row = {"prompt": " ".join([*start, *generator.choices(words, k=5)])}
        answer = " ".join(generator.choices(words, k=3))
        rows.append(row | {"answer": answer} if answered else row)
    return rows


@torch.no_grad()
def divergence(teacher, model, rows):
    """Compute KL(teacher || model) on prompts, with transformers."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    chats = [[{"role": "user", "content": row["prompt"]}] for row in rows if "prompt" in row]
    ids = tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False)
    logprobs = []
    for directory in (teacher, model):
        loaded = AutoModelForCausalLM.from_pretrained(directory)
        logits = [loaded(torch.tensor([one])).logits[0] for one in ids]
        logprobs.append(torch.cat(logits).log_softmax(-1))
    return kl(*logprobs)


def write_chat_models(directory):
    """Write two models whose tokenizer knows `WORDS` and every word of the packaged prompts."""
    chats = [row.get("messages") or [{"content": row["prompt"]}] for row in packaged_rows()]
    tokenizer = make_tokenizer([*WORDS, *(turn["content"] for chat in chats for turn in chat)])
    base = directory / "base"
    make_model(num_hidden_layers=2, vocab_size=len(tokenizer)).save_pretrained(base)
    tokenizer.save_pretrained(base)
    return ChatModels(
        base=base,
        specialist=fine_tuned(base, directory / "specialist"),
        domain=write_rows(directory / "domain.jsonl", questions(200)),
    )
