"""Time and device memory of the closed-form fit, in forward passes of transformers' model.

    python -m tools.bench fit [--blocks 2] [--tokens 12000 120000] [--device cuda] [--output FILE]

The model is random. It has SmolLM2-135M's widths but fewer blocks, and a vocabulary that is smaller
by the same factor, so that the embeddings have their real share of the work. The rows are random
too, and share no prefix that the fit could skip. The fit is one round on rows that have their
answers, from reading the two models to writing the result. The forward pass is that of one loaded
model without its LM head, over the rows of both teachers, in batches of similar lengths.

On a CPU, the times are the process's CPU time with one thread, so a busy machine changes them little.
"""

import argparse
import gc
import json
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import torch
from transformers import AutoModel

from megadistill.commands.verify.small_run import make_model
from megadistill.models.convert.model_card import Origin
from megadistill.recipes.fit.estimate import CHUNK_TOKENS
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher, TokenRow
from megadistill.recipes.fit.solver import compute_dtype, solve_model

SMOLLM2_BLOCKS = 30
SMOLLM2_VOCABULARY = 49152
ROW_TOKENS = (20, 200)
ORIGIN = Origin(name="fit", method="A benchmark.", bases={}, relation="merge")


def write_models(directory: Path, blocks: int, heads: int) -> int:
    """Write `base` and `specialist` in bf16, and return the size of their vocabulary."""
    vocab_size = SMOLLM2_VOCABULARY * blocks // SMOLLM2_BLOCKS
    model = make_model(
        num_hidden_layers=blocks,
        vocab_size=vocab_size,
        hidden_size=64 * heads,
        intermediate_size=512 * heads // 3,
        num_attention_heads=heads,
        num_key_value_heads=heads // 3,
        head_dim=64,
        initializer_range=0.02,
    ).bfloat16()
    model.save_pretrained(directory / "base")
    for parameter in model.parameters():
        parameter.data += 0.002 * torch.randn_like(parameter)
    model.save_pretrained(directory / "specialist")
    return vocab_size


def random_rows(tokens: int, vocab_size: int, seed: str) -> tuple[TokenRow, ...]:
    """Return rows with `tokens` tokens in all."""
    generator = random.Random(seed)
    rows = []
    while tokens:
        length = min(tokens, generator.randint(*ROW_TOKENS))
        rows.append(
            TokenRow(tuple(generator.choices(range(vocab_size), k=length)), (length + 1) // 2)
        )
        tokens -= length
    return tuple(rows)


def padded_batches(rows: Sequence[TokenRow], device: torch.device) -> list[torch.Tensor]:
    """Group rows by length into batches as large as the fit's, and pad them on the right."""
    left = sorted((row.token_ids for row in rows), key=len, reverse=True)
    batches = []
    while left:
        length = len(left[0])
        size = CHUNK_TOKENS[device.type] // length
        padded = [[*ids, *[0] * (length - len(ids))] for ids in left[:size]]
        batches.append(torch.tensor(padded, device=device))
        del left[:size]
    return batches


def seconds_of(function: Callable[[], object], device: torch.device) -> float:
    """Time a call: in CPU time on a CPU, and by the clock on a GPU."""
    clock = time.process_time if device.type == "cpu" else time.perf_counter
    start = clock()
    function()
    if device.type == "cuda":
        torch.cuda.synchronize()
    return clock() - start


@torch.no_grad()
def forward_seconds(directory: Path, rows: Sequence[TokenRow], device: torch.device) -> float:
    """Time transformers' forward pass, after one batch to warm up."""
    model = AutoModel.from_pretrained(directory, dtype=compute_dtype(device)).to(device)
    batches = padded_batches(rows, device)

    def run(some: Sequence[torch.Tensor]) -> None:
        for batch in some:
            model(input_ids=batch, use_cache=False)

    seconds_of(partial(run, batches[:1]), device)
    return seconds_of(partial(run, batches), device)


def measure(
    directory: Path, vocab_size: int, tokens: int, device: torch.device
) -> dict[str, float]:
    """Fit on `tokens` tokens per teacher, and compare that with a forward pass."""
    teachers = [
        Teacher(path=str(directory / name), rows=random_rows(tokens, vocab_size, name), weight=1.0)
        for name in ("specialist", "base")
    ]
    forward_s = forward_seconds(directory / "base", [*teachers[0].rows, *teachers[1].rows], device)
    if device.type == "cuda":
        gc.collect()
        torch.cuda.reset_peak_memory_stats()
    target = directory / f"fit-{tokens}"
    fit = partial(solve_model, teachers, target, ORIGIN, Ranks(device=device), directory / "work")
    fit_s = seconds_of(fit, device)
    result = {
        "tokens": 2 * tokens,
        "forward_seconds": round(forward_s, 2),
        "fit_seconds": round(fit_s, 2),
        "forward_passes": round(fit_s / forward_s, 2),
    }
    if device.type == "cuda":
        result["device_mib"] = round(torch.cuda.max_memory_allocated() / 2**20, 2)
    return result


def main() -> None:
    """Measure every number of tokens, and print one line of JSON for each."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--blocks", type=int, default=2)
    parser.add_argument("--heads", type=int, default=9, help="a multiple of 3; scales the widths")
    parser.add_argument(
        "--tokens", type=int, nargs="+", default=[12_000, 120_000], help="per model"
    )
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    parser.add_argument("--output", type=Path, help="a JSON file for the results")
    args = parser.parse_args()
    torch.set_num_threads(1)
    settings = {"device": args.device, "blocks": args.blocks, "hidden_size": 64 * args.heads}
    results = []
    with tempfile.TemporaryDirectory() as name:
        vocab_size = write_models(Path(name), args.blocks, args.heads)
        for tokens in args.tokens:
            results.append(
                settings | measure(Path(name), vocab_size, tokens, torch.device(args.device))
            )
            print(json.dumps(results[-1]), flush=True)
    if args.output:
        args.output.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
