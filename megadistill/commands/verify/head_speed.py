"""Measures the LM head's time and memory on a GPU, against its bare matmuls and two baselines."""

from collections.abc import Iterator
from functools import partial

import torch

from megadistill.commands.verify.findings import StageContext, at_most, figure
from megadistill.commands.verify.head import LARGE_VOCABULARY
from megadistill.commands.verify.head_rows import PRODUCTS, Problem, liger_scaled_ce, naive
from megadistill.commands.verify.timing import best_seconds, peak_extra_mb
from megadistill.launch.findings import Finding

LARGE_HIDDEN = 4096
LENGTHS = (4096, 8192, 16384, 32768)
MAX_RATIO = 1.2
"""Maximum time relative to the three bare matmuls, at the longest of `LENGTHS`."""
MAX_GB = 1.6
"""Maximum memory besides the gradient, at the longest of `LENGTHS`."""
SLOW = "the GPU may be shared or throttled; `python -m tools.bench head` times every function"


def head_costs(context: StageContext) -> Iterator[Finding]:
    """Measure the head at each length, or with `--quick` at the longest."""
    for num_tokens in LENGTHS[-1:] if context.quick else LENGTHS:
        with torch.device(context.device):
            yield from costs(num_tokens)


def costs(num_tokens: int) -> Iterator[Finding]:
    """Measure a policy gradient's forward and backward pass against its three bare matmuls."""
    problem = Problem(num_tokens, LARGE_HIDDEN, LARGE_VOCABULARY, torch.bfloat16)
    problem.one_pass()  # Warm up, since kernels are compiled on their first call.
    problem.clear()
    extra_gb = peak_extra_mb(problem.one_pass) * 2**20 / 1e9
    seconds = best_seconds(problem.one_pass)
    problem.clear()
    matmuls = problem.products()
    floor = sum(best_seconds(matmuls[name]) for name in PRODUCTS)
    del matmuls
    size = f"{num_tokens // 1024}K tokens"
    if num_tokens == LENGTHS[-1]:
        yield at_most(f"{size}: time relative to bare matmuls", seconds / floor, MAX_RATIO, SLOW)
        yield at_most(f"{size}: extra memory", extra_gb, MAX_GB, SLOW, " GB")
    else:
        yield figure(f"{size}: time relative to bare matmuls", seconds / floor)
        yield figure(f"{size}: extra memory", extra_gb, " GB")
    for name, baseline in {"naive": naive, "Liger": liger_scaled_ce}.items():
        problem.clear()
        check = f"{size}: speedup over {name}"
        try:
            yield figure(check, best_seconds(partial(baseline, problem)) / seconds)
        except (ImportError, RuntimeError) as error:  # Not installed, or OOM.
            reason = f"{type(error).__name__}: {error}".splitlines()[0][:80]
            yield Finding(check=check, verdict="skip", found=reason)
