"""Time the fused LM head against its bare matmuls, for several chunk and block sizes.

Each setting changes one thing from the defaults. `--chunks` and `--blocks` without values leave
only the defaults. Nothing is written. Cells are ratios to the bare matmuls, of the best wall time.
"""

import argparse
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from unittest.mock import patch

import torch

from megadistill.algorithms.losses.head import triton_rows, vocabulary
from megadistill.commands.verify.timing import clocks
from tools.bench.head_rows import PRODUCTS, Problem

MATMULS = {"score": PRODUCTS[:1], "one-pass": PRODUCTS, "reverse KL": (PRODUCTS[0], *PRODUCTS)}
"""The matmuls that each function needs: log-probs, the weighted NLL and the divergence."""


def settings(
    chunks: Sequence[int], blocks: Sequence[str], vocab_size: int
) -> Iterator[tuple[str, AbstractContextManager[object]]]:
    """Yield the name of each setting, and a context in which it applies."""
    yield "defaults", nullcontext()
    for rows in chunks:
        size = rows * vocab_size
        changes = patch.multiple(vocabulary, CHUNK_ELEMENTS_GPU=size, CHUNK_ELEMENTS_CPU=size)
        yield f"chunks of {rows} rows", changes
    for block in blocks:
        columns, warps = map(int, block.split("x"))
        changes = patch.multiple(triton_rows, MAX_COLUMNS=columns, NUM_WARPS=warps)
        yield f"blocks of {columns}, {warps} warps", changes


def best_ms(
    problem: Problem, functions: Mapping[str, Callable[[], object]], rounds: int
) -> dict[str, float]:
    """Return each function's best time in milliseconds, after a round that compiles its kernels."""
    times: dict[str, list[float]] = {name: [] for name in functions}
    for _ in range(rounds + 1):
        for name, function in functions.items():
            problem.clear()
            times[name].append(1e3 * clocks(function)[1])
    return {name: min(values[1:]) for name, values in times.items()}


def main() -> None:
    """Print one table for each width."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--widths", type=int, nargs="+", default=[2048, 4096])
    parser.add_argument("--tokens", type=int, default=16384)
    parser.add_argument("--vocabulary", type=int, default=151936)
    parser.add_argument(
        "--chunks",
        type=int,
        nargs="*",
        default=[1024, 4096, 8192],
        metavar="ROWS",
        help="a divergence takes half as many",
    )
    parser.add_argument(
        "--blocks", nargs="*", default=["2048x4", "8192x8", "8192x16"], metavar="COLUMNSxWARPS"
    )
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    torch.set_default_device("cuda" if torch.cuda.is_available() else "cpu")
    for width in options.widths:
        problem = Problem(options.tokens, width, options.vocabulary, torch.bfloat16)
        bare_ms = best_ms(problem, problem.products(), options.rounds)
        print(f"width {width}:", ", ".join(f"{name} {ms:.1f} ms" for name, ms in bare_ms.items()))
        print(" " * 28 + "".join(f"{name:>18}" for name in MATMULS))
        functions = {
            name: run for name, run in problem.implementations().items() if name in MATMULS
        }
        for title, setting in settings(options.chunks, options.blocks, options.vocabulary):
            with setting:
                own_ms = best_ms(problem, functions, options.rounds)
            cells = (
                f"{own_ms[name] / sum(bare_ms[part] for part in parts):.3f} ({own_ms[name]:.1f} ms)"
                for name, parts in MATMULS.items()
            )
            print(f"{title:<28}" + "".join(f"{cell:>18}" for cell in cells), flush=True)


if __name__ == "__main__":
    main()
