"""Time and memory of building a pool, compared with transformers' batched tokenization alone.

    python -m tools.bench data MODEL [--sizes 10000 100000] [--template FILE] [--output FILE]

The conversations are generated: a system prompt and four exchanges of about 2,000 tokens in all,
with words drawn from the packaged questions. Each measurement runs in a process of its own, and
leaves out imports and loading the tokenizer. `transformers` is `apply_chat_template` on batches of
1,000 conversations that are already in memory, whose results are discarded. The other cases include
reading the file, splitting it and keeping the tokens.
"""

import argparse
import json
import multiprocessing
import re
import resource
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.config.data import DataConfig, FileSource, PackagedSource, PoolConfig
from megadistill.data.pools import make_pools, token_counts
from megadistill.data.sources import read_pool
from megadistill.models.tokenizers import load_tokenizer

CASES = ("transformers", "sft_all_turns", "sft_last_turn", "prompts_all_turns")
BATCH = 1000
TOKENS = {"system": 40, "user": 90, "assistant": 380}


def write_conversations(file: Path, count: int, model: str) -> None:
    """Write `count` different conversations."""
    records = read_pool(PoolConfig(sources=[PackagedSource(name="medical")]))
    words = re.findall(r"\S+", " ".join(f"{r.question} {r.answer}" for r in records))
    words_per_token = len(words) / len(load_tokenizer(model).encode(" ".join(words), verbose=False))
    choices = np.array(words, dtype=object)
    rng = np.random.default_rng(0)
    with file.open("w") as stream:
        for _ in range(count):
            turns = [
                {
                    "role": role,
                    "content": " ".join(rng.choice(choices, round(TOKENS[role] * words_per_token))),
                }
                for role in ["system", *["user", "assistant"] * 4]
            ]
            stream.write(json.dumps({"messages": turns}) + "\n")


def measure(
    case: str, file: Path, count: int, model: str, template: str | None
) -> dict[str, float]:
    """Return the seconds, CPU seconds and growth of peak memory of one case."""
    tokenizer = load_tokenizer(model)
    tokenizer.chat_template = template or tokenizer.chat_template
    if case == "transformers":
        with file.open() as stream:
            chats = [json.loads(line)["messages"] for line in islice(stream, count)]
    before = resource.getrusage(resource.RUSAGE_SELF)
    start = time.perf_counter()
    if case == "transformers":
        batches = (chats[index : index + BATCH] for index in range(0, count, BATCH))
        encoded: Iterator[Any] = (
            tokenizer.apply_chat_template(batch, return_dict=False) for batch in batches
        )
        tokens = sum(len(ids) for batch in encoded for ids in batch)
    else:
        source = FileSource(path=str(file), prompt="messages", limit=count)
        pool = PoolConfig(sources=[source], turns="all" if "all" in case else "last")
        names = ["bench"] if case.startswith("sft") else []
        (built,) = make_pools(
            DataConfig(pools={"bench": pool}),
            tokenizer,
            0,
            ["bench"],
            max_answered=4096 if names else None,
            answered=names,
            supervised=names,
        ).values()
        tokens = int(token_counts(built.train).sum())
    seconds = time.perf_counter() - start
    after = resource.getrusage(resource.RUSAGE_SELF)
    return {
        "seconds": round(seconds, 1),
        "cpu_seconds": round(sum(after[:2]) - sum(before[:2]), 1),
        "memory_mib": round((after.ru_maxrss - before.ru_maxrss) / 1024),
        "tokens": tokens,
    }


def main() -> None:
    """Run every case at every size, and print one line of JSON for each."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", help="the model whose tokenizer is used")
    parser.add_argument("--sizes", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--template", type=Path, help="a file with another chat template")
    parser.add_argument("--output", type=Path, help="a JSON file for the results")
    args = parser.parse_args()
    template = args.template.read_text() if args.template else None
    context = multiprocessing.get_context("spawn")
    results = []
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "conversations.jsonl"
        with ProcessPoolExecutor(1, context, max_tasks_per_child=1) as processes:
            processes.submit(write_conversations, file, max(args.sizes), args.model).result()
            for count in args.sizes:
                for case in args.cases:
                    future = processes.submit(measure, case, file, count, args.model, template)
                    results.append({"case": case, "conversations": count} | future.result())
                    print(json.dumps(results[-1]), flush=True)
    if args.output:
        args.output.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
