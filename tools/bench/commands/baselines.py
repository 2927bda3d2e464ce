"""Plain scripts that do the core of a command's work with the usual libraries, and no checks.

Each runs in its own process and imports only what it needs, because imports are part of its cost.
"""

# ruff: noqa: PLC0415

import json
import sys
from pathlib import Path
from typing import Any


def _rows(name: str) -> list[dict[str, str]]:
    return [json.loads(line) for line in Path(name).read_text(encoding="utf-8").splitlines()]


def _load(model: str) -> dict[str, Any]:
    from safetensors.torch import load_file

    return load_file(f"{model}/model.safetensors")


def _save(weights: dict[str, Any]) -> None:
    from safetensors.torch import save_file

    save_file(weights, "out")


def tokenize() -> None:
    """Load the rows with datasets, and apply the chat template in batches."""
    from datasets import load_dataset
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained("general")

    def encode(batch: dict[str, list[str]]) -> dict[str, Any]:
        chats = [
            [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            for question, answer in zip(batch["question"], batch["answer"], strict=True)
        ]
        return {"ids": tokenizer.apply_chat_template(chats, return_dict=False)}

    load_dataset("json", data_files="rows.jsonl", cache_dir="out").map(encode, batched=True)


def deduplicate() -> None:
    """Drop exact duplicates, shuffle and write the rows with pandas."""
    import pandas as pd

    rows = pd.read_json("rows.jsonl", lines=True).drop_duplicates("question")
    rows.sample(frac=1, random_state=0).to_json("out", orient="records", lines=True)


def copy() -> None:
    """Load and save a safetensors file."""
    _save(_load("base"))


def average() -> None:
    """Average two models in fp32."""
    first, second = _load("tuned"), _load("other")
    _save({name: ((first[name].float() + second[name]) / 2).bfloat16() for name in first})


def ties() -> None:
    """Merge two models with TIES, trimming each tensor on its own."""
    import torch

    base, tuned = _load("base"), [_load("tuned"), _load("other")]
    for name, weight in base.items():
        deltas = torch.stack([(model[name].float() - weight).flatten() for model in tuned])
        deltas *= deltas.abs() >= deltas.abs().kthvalue(int(0.8 * weight.numel()), 1, True).values
        agrees = deltas.sign() == deltas.sum(0).sign()
        mean = (deltas * agrees).sum(0) / agrees.sum(0).clamp(min=1)
        base[name] = (weight + mean.view_as(weight)).bfloat16()
    _save(base)


def prune() -> None:
    """Keep the tenth of each tensor's changes that has the highest FAPM scores."""
    base, tuned = _load("base"), _load("tuned")
    for name, weight in base.items():
        change, size = (tuned[name].float() - weight).abs(), weight.float().abs().clamp(min=1e-12)
        scores = change - size.mean() * change / size
        threshold = scores.flatten().kthvalue(int(0.9 * scores.numel())).values
        base[name] = tuned[name].where(scores > threshold, weight)
    _save(base)


def add_adapter() -> None:
    """Add the product of each pair of LoRA factors to its weight."""
    from safetensors.torch import load_file

    weights, factors = _load("base"), load_file("adapter/adapter_model.safetensors")
    for key, down in factors.items():
        if "lora_A" in key:
            name = key.removeprefix("base_model.model.").replace(".lora_A", "")
            weights[name] = (weights[name] + factors[key.replace("_A", "_B")] @ down).bfloat16()
    _save(weights)


def read_metrics() -> None:
    """Print the last steps with pandas."""
    import pandas as pd

    print(pd.read_json("long/metrics.jsonl", lines=True).tail())


def plot_metrics() -> None:
    """Plot twelve metrics with pandas."""
    import pandas as pd

    metrics = pd.read_json("long/metrics.jsonl", lines=True).set_index("step")
    curves = metrics.select_dtypes("number").iloc[:, :12]
    curves.plot(subplots=True, layout=(3, 4), figsize=(16, 9))[0, 0].figure.savefig(
        "out", format="png"
    )


def read_rollouts() -> None:
    """Print a step's rollouts with pandas, without decoding them."""
    import pandas as pd

    print(pd.read_parquet(max(Path("runs/tiny/rollouts").glob("*.parquet"))))


def request(url: str) -> None:
    """Ask each question with the OpenAI client, 32 at a time, and count the exact matches."""
    from concurrent.futures import ThreadPoolExecutor

    from openai import OpenAI

    client = OpenAI(base_url=url, api_key="none")

    def is_correct(row: dict[str, str]) -> bool:
        reply = client.chat.completions.create(
            model="mock", messages=[{"role": "user", "content": row["question"]}]
        )
        return reply.choices[0].message.content == row["answer"]

    with ThreadPoolExecutor(32) as threads:
        print(sum(threads.map(is_correct, _rows("exam.jsonl"))))


def generate() -> None:
    """Answer the prompts with vLLM's offline engine."""
    import os

    os.environ.update(
        VLLM_ENABLE_V1_MULTIPROCESSING="0",
        VLLM_CPU_OMP_THREADS_BIND="nobind",
        TORCHDYNAMO_DISABLE="1",
    )
    from vllm import LLM, SamplingParams

    engine = LLM(
        "general",
        dtype="float32",
        enforce_eager=True,
        kv_cache_memory_bytes=1 << 27,
        gpu_memory_utilization=0.05,
    )
    chats = [[{"role": "user", "content": row["prompt"]}] for row in _rows("prompts.jsonl")]
    engine.chat(chats, SamplingParams(max_tokens=32))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
