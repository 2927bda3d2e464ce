"""`megadistill recover` trains and measures tiny models on prompts of 16,000 tokens."""

import json
import random

import pytest
import torch

from megadistill.commands.verify.small_run import WORDS, make_model, make_tokenizer, save_model
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.e2e.test_recover import mixture_chats, prompt_ids, run_command, train

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.slow, pytest.mark.extended]
LENGTH = 16_000
TOPICS = {WORDS[0]: WORDS[10:25], WORDS[1]: WORDS[25:40]}
"""A label -> the words of its documents."""


def test_long_prompts_are_trained_on_and_scored(tmp_path):
    rng = random.Random(0)
    tokenizer = make_tokenizer(WORDS)

    def document(label, length):
        return " ".join(rng.choices(TOPICS[label], k=length))

    def batch(length):
        return torch.tensor(
            [
                prompt_ids(tokenizer, document(label, length))
                + tokenizer.encode(f"{label} <|end|>")
                for label in TOPICS
            ]
        )

    heads = {"num_attention_heads": 1, "num_key_value_heads": 1}
    model = make_model(num_hidden_layers=1, max_position_embeddings=20_000, **heads)
    save_model(model, tmp_path / "base")
    save_model(train(model, map(batch, range(20, 120)), 2), tmp_path / "sft")
    for name in ("train", "test"):
        rows = ({"prompt": document(label, LENGTH), "answer": label} for label in 4 * [*TOPICS])
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    output = tmp_path / "out"
    run_command(
        *("recover", tmp_path / "sft", "--base", tmp_path / "base", "--output", output),
        *("--domain", tmp_path / "train.jsonl", "--domain-test", tmp_path / "test.jsonl"),
        *("ifeval=0", "probes=0", "refusals=false", "steps=2"),
        code=1,  # Two steps do not restore the general answers.
    )

    outcome = Outcome.read(output)
    assert outcome.failures == ()
    assert not any("max_prompt_tokens" in caveat for caveat in outcome.caveats)
    for chat in mixture_chats(output, "domain"):
        assert len(chat[-2]["content"].split()) >= LENGTH
    specialist = outcome.metrics["domain"].figures["specialist"]
    assert (specialist.value, specialist.count) == (1, 8)
