"""The job `eval`: a benchmark and a held-out metric of `eval run`, checked against transformers.

Shape legend: N tokens, R response tokens, V vocabulary.
"""

import sys
from collections.abc import Iterator
from statistics import fmean, median
from typing import Any

import pandas as pd
import torch

from megadistill.commands.verify.findings import StageContext, at_most
from megadistill.commands.verify.hugging_face import read_model
from megadistill.commands.verify.small_run import MEMORY_FRACTION, finish, start
from megadistill.config.core_yaml import write_yaml
from megadistill.launch.findings import Finding
from megadistill.models.tokenizers import load_tokenizer
from tools.accept.features import LIMIT, write_answers, write_models
from tools.accept.reference import ADVICE, reference_logprobs

NUM_ROWS = 8


def findings(context: StageContext) -> Iterator[Finding]:
    """Evaluate a random model in vLLM and in the trainer."""
    folder = context.folder
    write_models(folder)
    rows = write_answers(folder / "rows.jsonl", NUM_ROWS)
    engine = {"max_num_seqs": NUM_ROWS, "memory_fraction": MEMORY_FRACTION}
    system = {"kind": "serve", "path": str(folder / "domain"), "max_model_len": 256}
    source = {"kind": "file", "path": str(folder / "rows.jsonl")}
    tree = {
        "name": "eval",
        "runs_dir": str(folder),
        "device": "cuda",
        "systems": {"small": system | {"engine": engine}},
        "benchmarks": {"token_f1": {"path": source["path"], "max_tokens": 6, "temperature": 0}},
        "data": {"pools": {"rows": {"sources": [source], "heldout": True}}},
        "heldout_metrics": {"nll": {"kind": "nll", "pool": "rows"}},
    }
    file = folder / "eval.yaml"
    file.write_text(write_yaml(tree), encoding="utf-8")
    finish(start([sys.executable, "-m", "megadistill", "eval", "run", str(file)]))

    model = read_model(folder / "domain").requires_grad_(False)
    tokenizer: Any = load_tokenizer(str(folder / "domain"))
    prompts = [tokenizer.encode(f"<|user|> {row['prompt']} <|end|> <|assistant|>") for row in rows]
    tables = map(pd.read_parquet, (folder / "eval").rglob("*.parquet"))
    answers = next(table for table in tables if "finish_reason" in table).sort_values("item")
    written = [tokenizer.encode(text) or [tokenizer.eos_token_id] for text in answers.written]
    regrets = [regret(model, *pair) for pair in zip(prompts, written, strict=True)]
    # An answer's text lacks any special tokens that the model wrote, which the median ignores.
    yield at_most("greedy answers against transformers", median(regrets), LIMIT, ADVICE)
    measured = pd.read_parquet(next((folder / "eval" / "stages").rglob("nll.parquet")))
    errors = []
    for prompt, row, nll in zip(prompts, rows, measured.value, strict=True):
        answer = tokenizer.encode(f"{row['answer']} <|end|>")
        logprobs_R = reference_logprobs(model, {"input_ids": torch.tensor([prompt])}, answer)
        errors.append(abs(nll + float(logprobs_R.mean())))
    yield at_most("held-out NLL against transformers", fmean(errors), LIMIT, ADVICE)


def regret(model: torch.nn.Module, prompt: list[int], answer: list[int]) -> float:
    """Return the most by which an answer's token is less probable than the best one, in nats."""
    logits_RV = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
    return float((logits_RV.amax(-1) - logits_RV[range(len(answer)), answer]).max())
