"""The vocabulary head: Triton's kernels against torch, and time and memory against bare products."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import Literal

import torch
from torch import Tensor

from megadistill.head import divergences, logprobs, score, weighted_divergence, weighted_nll
from megadistill.head.divergence import FORWARD_KL, JSD, REVERSE_KL
from megadistill.verify.doctor import Finding
from megadistill.verify.findings import StageContext, at_most, figure, needs_gpu
from megadistill.verify.head_rows import PRODUCTS, Problem, liger_scaled_ce, naive
from megadistill.verify.timing import best_seconds, peak_extra_mb

SMALL = (24, 32, 203)
LARGE_HIDDEN, LARGE_VOCABULARY = 4096, 151936
LARGE_AGREEMENT = (700, 1024, LARGE_VOCABULARY)
"""Tokens, hidden size and vocabulary size at which a GPU compares the backends in bf16."""
LENGTHS = (4096, 8192, 16384, 32768)
MOST_RATIO, MOST_GB = 1.2, 1.6
"""Of the three bare products' time, and beside the gradient, at the longest of `LENGTHS`."""
AGREEMENT = {torch.float32: 1e-4, torch.bfloat16: 1e-2}
"""Relative, of norms: a GPU's fp32 products may be cut differently."""
WRONG = "set `head: torch` in runs, and tell the project which GPU and which Triton this is"
SLOW = "is the GPU shared or throttled? `python tools/bench_head.py` measures all functions"


def findings(context: StageContext) -> Iterator[Finding]:
    """All of them, in the device's memory."""
    with torch.device(context.device):
        exact = Problem(*SMALL, torch.float32)
        yield at_most("torch against float64, log-probs", exact.error(), 1e-5, WRONG)
        if find_spec("triton") is None:
            yield Finding(check="Triton against torch", verdict="skip", found="no triton here")
        else:
            yield from agreement(exact)
            if context.gpu:
                yield from agreement(Problem(*LARGE_AGREEMENT, torch.bfloat16))
        if not context.gpu:
            yield needs_gpu("time and memory at 32K tokens")
            return
        for num_tokens in LENGTHS[-1:] if context.quick else LENGTHS:
            yield from costs(num_tokens)


def agreement(problem: Problem) -> Iterator[Finding]:
    """Every public function with either backend: values and gradients."""
    dtype = problem.weight_VD.dtype
    found = outputs(problem, "triton")
    for name, expected in outputs(problem, "torch").items():
        pairs = list(zip(found[name], expected, strict=True))
        gap = max(float((a.double() - b.double()).norm() / b.double().norm()) for a, b in pairs)
        kind = str(dtype).removeprefix("torch.")
        yield at_most(f"Triton against torch, {kind} {name}", gap, AGREEMENT[dtype], WRONG)


def outputs(problem: Problem, backend: Literal["torch", "triton"]) -> dict[str, list[Tensor]]:
    """Function -> its values, then its gradients on hidden states and weight."""
    head = replace(problem.head, backend=backend, accumulate_into_main_grad=False)
    teacher = replace(problem.teacher, backend=backend)
    hidden_TD, weights_T, ids_T1 = problem.hidden_TD, problem.weights_T, problem.targets_T[:, None]
    pair = head, hidden_TD, teacher, problem.teacher_TD
    scores = score(head, hidden_TD, ids_T1, top_k=8, with_entropy=True)
    kinds = divergences(*pair)
    assert scores.entropy_T is not None
    assert scores.top_logprobs_TK is not None
    found = {
        "score": [scores.logprobs_TK, scores.entropy_T, scores.top_logprobs_TK],
        "divergences": [kinds.forward_kl_T, kinds.reverse_kl_T, kinds.overlap_T],
    }
    sums: dict[str, Callable[[], Tensor]] = {
        "weighted_nll": lambda: weighted_nll(head, hidden_TD, problem.targets_T, weights_T)[0],
        "logprobs": lambda: (logprobs(head, hidden_TD, ids_T1)[:, 0] * weights_T).sum(),
        "forward_kl": lambda: weighted_divergence(*pair, weights_T, FORWARD_KL)[0],
        "reverse_kl": lambda: weighted_divergence(*pair, weights_T, REVERSE_KL)[0],
        "jsd": lambda: weighted_divergence(*pair, weights_T, JSD)[0],
    }
    for name, make in sums.items():
        problem.clear()
        total = make()
        torch.autograd.backward(total)
        gradients = hidden_TD.grad, problem.weight_VD.grad
        found[name] = [total.detach(), *(own for own in gradients if own is not None)]
    return found


def costs(num_tokens: int) -> Iterator[Finding]:
    """Forward and backward of a policy gradient, beside the products that nobody can do without."""
    problem = Problem(num_tokens, LARGE_HIDDEN, LARGE_VOCABULARY, torch.bfloat16)
    problem.one_pass()  # kernels are compiled at their first call
    problem.clear()
    extra_gb = peak_extra_mb(problem.one_pass) * 2**20 / 1e9
    seconds = best_seconds(problem.one_pass)
    problem.clear()
    products = problem.products()
    floor = sum(best_seconds(products[name]) for name in PRODUCTS)
    del products
    size = f"{num_tokens // 1024}K tokens"
    if num_tokens == LENGTHS[-1]:
        yield at_most(f"{size}: time over bare products", seconds / floor, MOST_RATIO, SLOW)
        yield at_most(f"{size}: extra memory", extra_gb, MOST_GB, SLOW, " GB")
    else:
        yield figure(f"{size}: time over bare products", seconds / floor)
        yield figure(f"{size}: extra memory", extra_gb, " GB")
    for name, rival in {"naive": naive, "Liger": liger_scaled_ce}.items():
        problem.clear()
        try:
            yield figure(
                f"{size}: {name} over ours", best_seconds(partial(rival, problem)) / seconds
            )
        except (ImportError, RuntimeError) as error:  # not installed, or out of memory
            said = f"{type(error).__name__}: {error}".splitlines()[0][:80]
            yield Finding(check=f"{size}: {name} over ours", verdict="skip", found=said)
