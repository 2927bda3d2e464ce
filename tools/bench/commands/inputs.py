"""Writes the seeded inputs of one size into the working directory: rows, models and configs."""

import json
import random
import re
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoModelForCausalLM, BertConfig, BertModel, PreTrainedTokenizerFast

from megadistill.commands.verify.small_run import make_model, write_run
from megadistill.config.data import PackagedSource, PoolConfig
from megadistill.data.sources import read_pool

VOCAB_SIZE = 2048
EOS_ID = 0
TEMPLATE = (
    "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)
SHAPE: dict[str, Any] = {
    "vocab_size": VOCAB_SIZE,
    "eos_token_id": EOS_ID,
    "max_position_embeddings": 2048,
    "num_hidden_layers": 2,
    "tie_word_embeddings": False,
}
LORA_RANK = 16


def write(name: str, values: Any) -> None:
    """Write rows if the name ends in .jsonl, and otherwise one value. JSON is valid YAML."""
    rows = values if name.endswith(".jsonl") else [values]
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def write_rows(words: list[str], scale: int) -> None:
    """Write questions of 10 to 50 words with answers of 20 to 140, and short prompts."""
    rng = random.Random(scale)

    def text(shortest: int, longest: int) -> str:
        return " ".join(rng.choices(words, k=rng.randint(shortest, longest)))

    rows = [
        {"question": f"{text(10, 50)}?", "answer": f"{text(20, 140)}."} for _ in range(3000 * scale)
    ]
    write("rows.jsonl", rows)
    write("few.jsonl", rows[: 30 * scale])
    write("documents.jsonl", [{"body": row["answer"]} for row in rows])
    write("prompts.jsonl", [{"prompt": text(4, 12)} for _ in range(30 * scale)])
    write("exam.jsonl", [{"question": text(10, 50), "answer": "Yes"} for _ in range(200 * scale)])


def train_tokenizer(texts: Iterable[str]) -> PreTrainedTokenizerFast:
    """Train a byte-level BPE tokenizer, which costs as much per word as a real one."""
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCAB_SIZE,
        special_tokens=["<|end|>", "<|start|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    backend.train_from_iterator(texts, trainer)
    return PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=backend,
        eos_token="<|end|>",
        pad_token="<|end|>",
        chat_template=TEMPLATE,
        model_max_length=2048,
    )


@torch.no_grad()
def write_tiny_models(tokenizer: PreTrainedTokenizerFast) -> None:
    """Write a base model, a specialist, a model whose answers end, and a sentence encoder."""
    model = make_model(**SHAPE)
    model.save_pretrained("general")
    for parameter in model.parameters():
        parameter.add_(0.005 * torch.randn_like(parameter))
    model.save_pretrained("domain")
    # A constant feature makes the end of the turn likely at every position.
    weights = model.state_dict()
    weights["model.embed_tokens.weight"][:, 0] = 10.0
    weights["model.norm.weight"][0] = 1.0
    weights["lm_head.weight"][EOS_ID, 0] = 0.55
    model.save_pretrained("writer")
    shape: dict[str, Any] = {"hidden_size": 16, "num_attention_heads": 1, "intermediate_size": 16}
    config = BertConfig(vocab_size=VOCAB_SIZE, num_hidden_layers=1, **shape)
    BertModel(config).save_pretrained("encoder")  # type: ignore[no-untyped-call]
    for name in ("general", "domain", "writer", "encoder"):
        tokenizer.save_pretrained(name)


def write_large_models(scale: int) -> None:
    """Write a bf16 model with layers as wide as Qwen3-0.6B's, two fine-tunes, and an adapter."""
    config = make_model(**SHAPE).config
    config.update({"hidden_size": 1024, "intermediate_size": 3072, "dtype": "bfloat16"})
    config.update({"num_attention_heads": 32, "num_key_value_heads": 16})
    config.update({"num_hidden_layers": 2 * scale, "architectures": ["LlamaForCausalLM"]})
    with torch.device("meta"):
        shapes = AutoModelForCausalLM.from_config(config).state_dict()  # type: ignore[no-untyped-call]
    base = {name: (0.02 * torch.randn(meta.shape)).bfloat16() for name, meta in shapes.items()}
    for model, noise in (("base", 0.0), ("tuned", 0.001), ("other", 0.001)):
        shutil.copytree("general", model)
        config.save_pretrained(model)
        weights = {
            name: (weight + noise * torch.randn(weight.shape)).bfloat16() if noise else weight
            for name, weight in base.items()
        }
        save_file(weights, f"{model}/model.safetensors", {"format": "pt"})
    factors = {}
    for name, weight in base.items():
        if name.endswith("_proj.weight"):
            module = f"base_model.model.{name.removesuffix('.weight')}"
            factors[f"{module}.lora_A.weight"] = 0.01 * torch.randn(LORA_RANK, weight.shape[1])
            factors[f"{module}.lora_B.weight"] = 0.01 * torch.randn(weight.shape[0], LORA_RANK)
    Path("adapter").mkdir()
    save_file(factors, "adapter/adapter_model.safetensors")
    targets = sorted({name.split(".")[-3] for name in factors})
    lora = {"peft_type": "LORA", "r": LORA_RANK, "lora_alpha": LORA_RANK, "target_modules": targets}
    write("adapter/adapter_config.json", lora | {"base_model_name_or_path": "./base"})


def write_configs(scale: int) -> None:
    """Write a config for each command. The cases override the address of the endpoint."""
    here = Path.cwd()
    write_run(here, "tiny", steps=2, batch={"size": 4 * scale, "micro_batch_tokens": 512})
    source = {"kind": "file", "path": "./rows.jsonl", "prompt": "question", "answer": "answer"}
    rows = {"sources": [source]}
    pools = {"general": rows, "medical": rows}
    write_run(here, "rows", data={"pools": pools, "max_prompt_tokens": 1024})
    sft = {"name": "sft", "device": "cpu", "steps": 2, "student": {"path": "./general"}}
    sft |= {"algorithm": {"kind": "sft", "pool": "rows"}, "data": {"pools": {"rows": rows}}}
    write("sft.yaml", sft)
    part = {"source": {"files": ["./rows.jsonl"]}, "row": {"format": "pairs"}}
    write("prepare.yaml", {"name": "set", "recipe": {"kind": "mixture", "parts": {"rows": part}}})
    endpoint = {"kind": "endpoint", "base_url": "http://127.0.0.1:1/v1", "model": "mock"}
    exam = {"exact_match": {"path": "./exam.jsonl"}}
    write(
        "eval.yaml",
        {"name": "eval", "device": "cpu", "systems": {"a": endpoint}, "benchmarks": exam},
    )
    refine = {
        "name": "refine",
        "device": "cpu",
        "input": {"path": "./few.jsonl"},
        "rewrite": {
            "model": "./writer",
            "precision": "fp32",
            "max_tokens": 16,
            "max_prompt_tokens": 1024,
        },
        "filter": {"encoder": "./encoder", "tau": -1},
        "models": {"mock": endpoint},
        "fusion": {"model": "mock", "judges": ["mock"]},
        "diagnose": None,
        "max_missing_fraction": 0.5,  # Many of the random model's rewrites are empty.
    }
    write("refine.yaml", refine)
    stage = {"command": "recipes", "args": ["list"]}
    stages = {f"stage{index}": stage for index in range(scale)}
    write("campaign.yaml", {"name": "campaign", "stages": stages})
    study = {"name": "study", "methods": {"camopd": ["./tiny.yaml"]}, "seeds": [*range(scale)]}
    study["args"] = ["batch.size=4"]  # The number of runs grows, and not their size.
    write("study.yaml", study | {"trade": ["general/forward_kl", "general/reverse_kl"]})


def main(scale: int) -> None:
    """Write all inputs at `scale` times the usual size."""
    records = read_pool(PoolConfig(sources=[PackagedSource(name="medical")]))
    texts = [f"{record.question} {record.answer}" for record in records]
    write_rows(re.findall(r"\w+[,.]?", " ".join(texts)), scale)
    write_tiny_models(train_tokenizer(texts))
    write_large_models(scale)
    write_configs(scale)


if __name__ == "__main__":
    main(int(sys.argv[1]))
