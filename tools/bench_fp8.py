"""Measure FP8 scoring error: `python tools/bench_fp8.py STUDENT TEACHER`.

The student answers the packaged general prompts with transformers at temperature 1. Both models
then score the answers with the training engine in fp32, bf16 and emulated FP8. Prints Markdown
tables.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from megadistill.algorithms.fp8_budget import gap_errors, rank_flips
from megadistill.algorithms.gaps import mean_absolute_gap
from megadistill.config.data import PackagedSource, PoolConfig
from megadistill.config.schema import Precision
from megadistill.data.sources import read_pool
from megadistill.data.tokenizer import load_tokenizer
from megadistill.megatron.frozen import FrozenModels
from megadistill.resolve import resolve
from megadistill.types import FloatArray, TokenSpan

PRECISIONS: tuple[Precision, ...] = ("fp32", "bf16", "fp8_emulated", "fp8_emulated_blockwise")


def main() -> None:
    """Sample and score the answers, and print the errors."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("student")
    parser.add_argument("teacher")
    parser.add_argument("--prompts", type=int, default=32)
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--threads", type=int, default=2)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    paths = {name: resolve("model", getattr(options, name)) for name in ("student", "teacher")}
    spans = sample(paths["student"], options.prompts, options.tokens)
    models = {f"{name} {kind}": (paths[name], kind) for kind in PRECISIONS for name in paths}
    context = max(len(span.token_ids_N) for span in spans)
    frozen = FrozenModels(models, context=context, gpu=False, threads=options.threads)
    scores: dict[str, list[FloatArray]] = {}
    seconds: dict[str, float] = {}
    for name in models:
        begun = time.process_time()
        scores[name] = frozen.score(name, spans)
        seconds[name] = time.process_time() - begun
        print(f"{name}: {seconds[name]:.1f} CPU-seconds", file=sys.stderr, flush=True)
    frozen.close()
    report(scores, seconds)


def sample(model: Path, num_prompts: int, num_tokens: int) -> list[TokenSpan]:
    """Sample answers of at most `num_tokens` tokens from the model."""
    tokenizer = load_tokenizer(str(model))
    records = list(read_pool(PoolConfig(sources=[PackagedSource(name="general")])))
    texts = [
        tokenizer.apply_chat_template(
            [dict(one) for one in record.messages], tokenize=False, add_generation_prompt=True
        )
        for record in records[:: len(records) // num_prompts][:num_prompts]
    ]
    asked = tokenizer(
        texts, add_special_tokens=False, return_tensors="pt", padding=True, padding_side="left"
    )
    torch.manual_seed(0)
    writer: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    found = writer.generate(**asked, do_sample=True, top_k=0, max_new_tokens=num_tokens).numpy()
    spans, length = [], asked["input_ids"].shape[1]
    for row, mask in zip(found.astype(np.int32), asked["attention_mask"].numpy(), strict=True):
        answer = row[length:]
        ends = np.flatnonzero(answer == tokenizer.eos_token_id)
        answer = answer[: ends[0] + 1] if len(ends) else answer
        ids = np.concatenate([row[:length][mask == 1], answer])
        spans.append(TokenSpan(token_ids_N=ids, num_scored=len(answer)))
    return spans


def report(scores: dict[str, list[FloatArray]], seconds: dict[str, float]) -> None:
    """Print the error of log-probabilities relative to fp32, and of gaps relative to bf16."""
    exact = np.concatenate(scores["student fp32"])
    print(f"{len(exact)} tokens\n\n| student in | mean error of log p | 99 % below | CPU-seconds |")
    print("| --- | --- | --- | --- |")
    for kind in PRECISIONS:
        error = np.concatenate(scores[f"student {kind}"]) - exact
        most = np.quantile(np.abs(error), 0.99)
        print(f"| {kind} | {error.mean():+.4f} | {most:.3f} | {seconds[f'student {kind}']:.1f} |")
    print("\n| student and teacher in | mean error of the gap | 99 % below | rank flips |")
    print("| --- | --- | --- | --- |")
    gaps = {(a, b): gaps_of(scores, a, b) for a in PRECISIONS for b in PRECISIONS}
    reference = gaps["bf16", "bf16"]
    for pair in [(kind, kind) for kind in PRECISIONS] + [("bf16", kind) for kind in PRECISIONS[2:]]:
        errors = list(gap_errors(gaps[pair], reference).values())
        ranks = [dict(enumerate(map(mean_absolute_gap, one))) for one in (gaps[pair], reference)]
        flips = rank_flips(["all"] * len(reference), *ranks)
        name = pair[0] if pair[0] == pair[1] else " and ".join(pair)
        print(f"| {name} | {errors[0]:+.4f} | {errors[1]:.3f} | {flips:.1%} |")


def gaps_of(
    scores: dict[str, list[FloatArray]], student: Precision, teacher: Precision
) -> Sequence[FloatArray]:
    """Compute the teacher's minus the student's log-probabilities for each answer."""
    pairs = zip(scores[f"teacher {teacher}"], scores[f"student {student}"], strict=True)
    return [taught - own for taught, own in pairs]


if __name__ == "__main__":
    main()
