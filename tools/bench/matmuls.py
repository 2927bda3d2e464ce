"""Compare MKL with oneDNN on the fp32 matmuls of a training step, on one core.

    python -m tools.bench matmuls

The shapes are those of SmolLM2-135M's widest layer and its LM head. The last line says which
library megadistill uses on this CPU.
"""

import argparse
import time
from functools import partial

import torch

from megadistill.common.utils.cpu_matmuls import multiply_fp32_in_onednn
from megadistill.common.utils.processor import has_slow_mkl
from megadistill.common.utils.stopwatch import seconds_of

HIDDEN = 576
SHAPES = {"A layer": (1024, 3072), "The LM head": (256, 49152)}
"""The tokens and the output size."""


def rates() -> dict[str, float]:
    """Measure the GFLOP/s of each shape's forward matmul and of its two gradients."""
    found = {}
    for name, (tokens, outputs) in SHAPES.items():
        inputs, weight = torch.randn(tokens, HIDDEN), torch.randn(outputs, HIDDEN)
        slope = torch.randn(tokens, outputs)
        operands = {
            "forward": (inputs, weight.t()),
            "input gradient": (slope, weight),
            "weight gradient": (slope.t(), inputs),
        }
        for kind, pair in operands.items():
            work = partial(torch.mm, *pair)
            seconds = min(seconds_of(work, time.process_time) for _ in range(5))
            found[f"{name}, {kind}"] = 2e-9 * tokens * HIDDEN * outputs / seconds
    return found


def main() -> None:
    """Print the table."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    mkl = rates()
    multiply_fp32_in_onednn()
    print("| GFLOP/s | MKL | oneDNN |\n| --- | --- | --- |")
    for name, rate in rates().items():
        print(f"| {name} | {mkl[name]:.0f} | {rate:.0f} |")
    print(f"\nmegadistill uses {'oneDNN' if has_slow_mkl() else 'MKL'} on this CPU.")


if __name__ == "__main__":
    main()
