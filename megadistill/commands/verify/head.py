"""The head stage: the LM head's Triton kernels against torch."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib.util import find_spec
from typing import Literal

import torch
from torch import Tensor

from megadistill.algorithms.losses.head import (
    divergences,
    logprobs,
    score,
    weighted_divergence,
    weighted_nll,
)
from megadistill.algorithms.losses.head.divergence import FORWARD_KL, JSD, REVERSE_KL
from megadistill.commands.verify.findings import StageContext, at_most, guarded, needs_gpu
from megadistill.commands.verify.head_rows import Problem
from megadistill.launch.findings import Finding

SMALL = (24, 32, 203)
LARGE_VOCABULARY = 151936
LARGE_AGREEMENT = (700, 1024, LARGE_VOCABULARY)
"""Tokens, hidden size and vocabulary size at which a GPU compares the backends in bf16."""
AGREEMENT = {torch.float32: 1e-4, torch.bfloat16: 1e-2}
"""Tolerance for the relative error in norm. GPU matmuls may be tiled differently even in fp32."""
WRONG = "set `head: torch` in runs, and report a bug with your GPU model and Triton version"


def findings(context: StageContext) -> Iterator[Finding]:
    """Run the LM head checks on the stage's device."""
    with torch.device(context.device):
        exact = Problem(*SMALL, torch.float32)
        yield at_most("torch against float64, log-probs", exact.error(), 1e-5, WRONG)
        if find_spec("triton") is None:
            found = "Triton is not installed"
            yield Finding(check="Triton against torch", verdict="skip", found=found)
        else:
            yield from guarded("Triton against torch, float32", agreement(exact))
            if context.gpu:
                yield from agreement(Problem(*LARGE_AGREEMENT, torch.bfloat16))
    if not context.gpu:
        yield needs_gpu("Triton's compiled kernels in bf16")


def agreement(problem: Problem) -> Iterator[Finding]:
    """Compare both backends' values and gradients for every public function of the head."""
    dtype = problem.weight_VD.dtype
    actual = outputs(problem, "triton")
    for name, expected in outputs(problem, "torch").items():
        pairs = list(zip(actual[name], expected, strict=True))
        gap = max(float((a.double() - b.double()).norm() / b.double().norm()) for a, b in pairs)
        kind = str(dtype).removeprefix("torch.")
        yield at_most(f"Triton against torch, {kind} {name}", gap, AGREEMENT[dtype], WRONG)


def outputs(problem: Problem, backend: Literal["torch", "triton"]) -> dict[str, list[Tensor]]:
    """Compute each function's values and its gradients for the hidden states and the weight."""
    head = replace(problem.head, backend=backend, accumulate_into_main_grad=False)
    teacher = replace(problem.teacher, backend=backend)
    hidden_TD = problem.hidden_TD
    weights_T = problem.weights_T
    ids_T1 = problem.targets_T[:, None]
    pair = head, hidden_TD, teacher, problem.teacher_TD
    scores = score(head, hidden_TD, ids_T1, top_k=8, with_entropy=True)
    measured = divergences(*pair)
    assert scores.entropy_T is not None
    assert scores.top_logprobs_TK is not None
    results = {
        "score": [scores.logprobs_TK, scores.entropy_T, scores.top_logprobs_TK],
        "divergences": [measured.forward_kl_T, measured.reverse_kl_T, measured.overlap_T],
    }
    losses: dict[str, Callable[[], Tensor]] = {
        "weighted_nll": lambda: weighted_nll(head, hidden_TD, problem.targets_T, weights_T)[0],
        "logprobs": lambda: (logprobs(head, hidden_TD, ids_T1)[:, 0] * weights_T).sum(),
        "forward_kl": lambda: weighted_divergence(*pair, weights_T, FORWARD_KL)[0],
        "reverse_kl": lambda: weighted_divergence(*pair, weights_T, REVERSE_KL)[0],
        "jsd": lambda: weighted_divergence(*pair, weights_T, JSD)[0],
    }
    for name, compute_loss in losses.items():
        problem.clear()
        total = compute_loss()
        torch.autograd.backward(total)
        gradients = hidden_TD.grad, problem.weight_VD.grad
        results[name] = [
            total.detach(),
            *(gradient for gradient in gradients if gradient is not None),
        ]
    return results
