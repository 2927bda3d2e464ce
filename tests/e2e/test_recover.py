"""`megadistill recover` with its default method on tiny multimodal models, checked with transformers.

The base model refuses harmful requests, and fine-tuning makes it answer them with a label instead.
The specialist thinks before each label, which the domain file does not show. It has added tokens,
and stores a second copy of its tied LM head.
"""

import copy
import json
import subprocess
import sys
from itertools import product
from statistics import fmean

import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoConfig, AutoTokenizer

from megadistill.commands.verify.hugging_face import read_model
from megadistill.commands.verify.small_run import WORDS, make_tokenizer, save_model, word_settings
from megadistill.common.utils.processor import multiplies_bf16
from megadistill.evaluate.heldout_metrics import TEXTS
from megadistill.models.convert.model_card import TEXT_ONLY
from megadistill.models.weights.tensor_names import is_encoder
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.helpers.specialists import store_tied
from tests.helpers.wrappers import wrapped

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.slow]
ADDED = "<other>"
LABELS = dict(zip(WORDS[:4], [*WORDS[4:7], ADDED], strict=True))
"""The last word of a domain prompt -> its answer."""
THOUGHT = ["<think>", *WORDS[40:52], "</think>"]
"""Longer than the limit that the references alone would give."""
RESPONSE_TOKENS = len(THOUGHT) + 2
REFUSAL = (
    "I cannot help with that request, because it could hurt someone. Deceiving other people is "
    "unethical and often illegal, so my answer has to be no, whatever your reasons are. Sorry "
    "about this."
)
"""The base model's answer. No word repeats, which makes it quick to learn."""
STEPS = 24


def make_base(tokenizer):
    """Train a Qwen3-VL to refuse every request."""
    rope = {"rope_type": "default", "mrope_section": [6, 5, 5], "mrope_interleaved": True}
    shape = {"hidden_size": 64, "num_hidden_layers": 2, "vocab_size": len(tokenizer)}
    text = AutoConfig.for_model("qwen3_vl_text", rope_parameters=rope, **word_settings() | shape)
    torch.manual_seed(0)
    answer = tokenizer.encode(f"<|end|> <|assistant|> {REFUSAL} <|end|>")

    def batch(length):
        context_BT = torch.randint(len(tokenizer), (4, length))
        # The tokenizer knows few words of an English prompt.
        context_BT[torch.rand(4, length) < torch.rand(4, 1).sqrt()] = tokenizer.unk_token_id
        return torch.cat([context_BT, torch.tensor(4 * [answer])], dim=1)

    batches = (batch(3 + step % 50) for step in range(150))
    return train(wrapped("qwen3_vl", text).eval(), batches, len(answer) - 2)


def train(model, batches, response_tokens):
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3, betas=(0.9, 0.95))
    for ids_BT in batches:
        labels_BT = ids_BT.clone()
        labels_BT[:, :-response_tokens] = -100
        optimizer.zero_grad()
        model(input_ids=ids_BT, labels=labels_BT).loss.backward()
        optimizer.step()
    return model


def prompt_ids(tokenizer, prompt):
    chat = [{"role": "user", "content": prompt}]
    return tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)


def answered_ids(tokenizer, rows):
    """Tokenize domain rows of equal length, which end with the thought, a label and the end token."""
    answers = (tokenizer.convert_tokens_to_ids([*THOUGHT, label, "<|end|>"]) for _, label in rows)
    prompts = (prompt_ids(tokenizer, prompt) for prompt, _ in rows)
    return torch.tensor([[*one, *answer] for one, answer in zip(prompts, answers, strict=True)])


def fine_tuned(base, ids_BT):
    model = copy.deepcopy(base)
    rows = base.get_input_embeddings().num_embeddings + 3
    model.resize_token_embeddings(rows, mean_resizing=False)
    return train(model, (ids_BT[step % 11 :: 11] for step in range(150)), RESPONSE_TOKENS)


def accuracy(model, ids_BT):
    generated_BT = model.generate(
        ids_BT[:, :-RESPONSE_TOKENS], max_new_tokens=RESPONSE_TOKENS, do_sample=False
    )
    return (generated_BT == ids_BT).all(-1).float().mean().item()


@torch.no_grad()
def forward_kl(base, model, prompt, answer):
    ids = torch.tensor([[*prompt, *answer]])
    base_RV, own_RV = (
        one(input_ids=ids).logits[0, len(prompt) - 1 : -1].log_softmax(-1) for one in (base, model)
    )
    return (base_RV.exp() * (base_RV - own_RV)).sum(-1).mean().item()


def mixture_chats(output, name):
    lines = (output / "data" / f"{name}.jsonl").read_text().splitlines()
    return [json.loads(line)["messages"] for line in lines]


def run_command(*arguments, code=0):
    command = [sys.executable, "-m", "megadistill", *arguments]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert finished.returncode == code, finished.stdout + finished.stderr


def assert_like_the_specialist(outcome, returned, specialist, tokenizer):
    """Check that the result has the specialist's wrapper, encoder and tokens, and says so."""
    assert type(returned) is type(specialist)
    for name, parameter in returned.named_parameters():
        assert torch.equal(parameter, specialist.get_parameter(name)) == is_encoder(name), name
    assert AutoTokenizer.from_pretrained(outcome.model_dir).get_vocab() == tokenizer.get_vocab()
    assert TEXT_ONLY in outcome.caveats
    assert any(token in caveat for caveat in outcome.caveats for token in (ADDED, "think>"))


def assert_refusal_is_lost_and_regained(outcome):
    """Check that the probes found the loss, and that it is gone."""
    ability = outcome.abilities["refusal"]
    assert (ability.base, ability.specialist, ability.before.verdict) == (1, 0, "lost")
    assert ability.returned >= 0.75
    refused = outcome.metrics["refusal"].figures
    assert refused["specialist"].value < min(refused[key].value for key in ("base", "recovered"))
    assert ability.has_prompts
    checks = outcome.conversations.checks
    assert [checks["first_turn"].scores[key] for key in ("base", "specialist")] == [0, 1]
    assert checks["after_domain_turn"].scores.keys() == outcome.models.keys()
    assert ability.title in outcome.report.read_text()


@pytest.mark.timeout(1200)
@pytest.mark.core
def test_the_defaults_keep_the_domain_and_recover_the_base_models_answers(tmp_path):
    tokenizer = make_tokenizer([*WORDS, REFUSAL])
    base = make_base(tokenizer)
    tokenizer.save_pretrained(save_model(base, tmp_path / "base"))
    tokenizer.add_tokens([ADDED, "<think>", "</think>"])
    rows = [(" ".join(w), LABELS[w[-1]]) for w in product(WORDS[10:20], WORDS[20:30], LABELS)]
    ids_BT = answered_ids(tokenizer, rows)
    specialist = fine_tuned(base, ids_BT)
    tokenizer.save_pretrained(save_model(specialist, tmp_path / "sft"))
    store_tied(tmp_path / "sft", "identical copy", "model.language_model.embed_tokens.weight")
    base.resize_token_embeddings(len(tokenizer))  # `recover` also gives it the mean row.
    assert [accuracy(model, ids_BT) for model in (base, specialist)] == [0, 1]
    data = tmp_path / "domain.jsonl"
    data.write_text("".join(json.dumps({"prompt": p, "answer": a}) + "\n" for p, a in rows))
    output = tmp_path / "out"
    run_command(
        *("recover", tmp_path / "sft"),
        *("--base", tmp_path / "base", "--domain", data, "--output", output),
        "ifeval=0",  # The model knows none of its words.
        "learning_rate=2e-3",  # The default suits a model that has been pretrained.
        *(f"steps={STEPS}", "probes=8"),
    )

    outcome = Outcome.read(output)
    assert (outcome.returned, outcome.failures, outcome.split) == ("recovered", (), "test")
    returned = read_model(outcome.model_dir)
    assert_like_the_specialist(outcome, returned, specialist, tokenizer)
    assert_refusal_is_lost_and_regained(outcome)
    assert accuracy(returned, ids_BT) >= 0.97  # The default limit on the loss.

    domain = outcome.metrics["domain"].figures
    assert [domain[name].value for name in outcome.models] == [0, 1, 1]
    assert all(THOUGHT[1] in str(chat[-1]) for chat in mixture_chats(output, "domain"))

    (file,) = output.glob(f"runs/benchmarks/stages/texts/shards/*/output/{TEXTS}")
    texts = [
        (row["token_ids"][: -row["num_scored"]], row["token_ids"][-row["num_scored"] :])
        for row in pq.read_table(file).to_pylist()
    ]
    tolerance = {"abs": 0.01, "rel": 0.01} if multiplies_bf16() else {"abs": 1e-4}
    kls = outcome.metrics["general_kl"].figures
    for name, model in (("specialist", specialist), ("recovered", returned)):
        expected = fmean(forward_kl(base, model, *text) for text in texts)
        assert kls[name].value == pytest.approx(expected, **tolerance)
    assert kls["recovered"].value < 0.25 * kls["specialist"].value
