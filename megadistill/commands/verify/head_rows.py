"""Inputs and baselines for benchmarking the LM head.

A baseline takes a `Problem`, runs forward and backward, and leaves the gradients in `.grad`.
`python -m tools.bench head` times more baselines.

Shape suffixes: T tokens, D hidden size, V vocabulary size, C tokens in a chunk.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any

import torch
from torch import Tensor

from megadistill.algorithms.losses.head import VocabularyHead, score, weighted_nll

PRODUCTS = ("product: logits", "product: dh", "product: dW")
SCALED = "liger_kernel.ops.fused_linear_scaled_cross_entropy"


class Problem:
    """Random LM head inputs of one size and dtype, and the operations timed on them."""

    def __init__(self, num_tokens: int, hidden: int, vocab_size: int, dtype: torch.dtype) -> None:
        def normal(*shape: int, scale: float = 1.0) -> Tensor:
            return torch.empty(shape, dtype=dtype).normal_(std=scale)

        torch.manual_seed(0)
        std = 2.0 / hidden**0.5
        self.hidden_TD = normal(num_tokens, hidden).requires_grad_()
        self.weight_VD = normal(vocab_size, hidden, scale=std).requires_grad_()
        # Megatron allocates this buffer once and zeroes it every step.
        self.weight_VD.main_grad = torch.zeros(vocab_size, hidden)  # type: ignore[attr-defined]
        self.targets_T = torch.randint(vocab_size, (num_tokens,))
        self.weights_T = torch.randn(num_tokens)
        self.teacher_TD = normal(num_tokens, hidden)
        self.head = VocabularyHead(
            weight_VD=self.weight_VD, vocab_size=vocab_size, accumulate_into_main_grad=True
        )
        self.teacher = VocabularyHead(
            weight_VD=normal(vocab_size, hidden, scale=std), vocab_size=vocab_size
        )

    def clear(self) -> None:
        self.hidden_TD.grad = self.weight_VD.grad = None

    def one_pass(self) -> None:
        """Run the forward and backward pass of a policy gradient loss through the head."""
        torch.autograd.backward(
            weighted_nll(self.head, self.hidden_TD, self.targets_T, self.weights_T)[0]
        )

    def products(self) -> dict[str, Callable[[], object]]:
        """Return the three bare matmuls of forward and backward, with preallocated outputs."""
        hidden_TD = self.hidden_TD.detach()
        weight_VD = self.weight_VD.detach()
        tile_TV = hidden_TD.new_empty(len(hidden_TD), len(weight_VD)).normal_()
        out_TV = torch.empty_like(tile_TV)
        out_TD = torch.empty_like(hidden_TD)
        out_VD = torch.empty_like(weight_VD)
        return {
            PRODUCTS[0]: lambda: torch.mm(hidden_TD, weight_VD.t(), out=out_TV),
            PRODUCTS[1]: lambda: torch.mm(tile_TV, weight_VD, out=out_TD),
            PRODUCTS[2]: lambda: torch.mm(tile_TV.t(), hidden_TD, out=out_VD),
        }

    def error(self) -> float:
        """Compute the largest log-prob error against float64, over up to 2048 tokens."""
        hidden_TD = self.hidden_TD.detach()[:2048]
        targets_T = self.targets_T[:2048]
        actual_T = score(self.head, hidden_TD, targets_T[:, None]).logprobs_TK[:, 0]
        weight_VD = self.weight_VD.detach().double()
        worst = 0.0
        for start in range(0, len(actual_T), 64):
            rows = slice(start, start + 64)
            logits = hidden_TD[rows].double() @ weight_VD.t()
            expected = logits.log_softmax(-1).gather(1, targets_T[rows, None]).squeeze(1)
            worst = max(worst, float((actual_T[rows] - expected).abs().max()))
        return worst


def library(module: str, name: str) -> Any:
    """Import a name from an optional library. Raises `ModuleNotFoundError` if it is missing."""
    return getattr(import_module(module), name)


def naive(p: Problem) -> None:
    """Run `log_softmax().gather()` on the full logits, forward and backward."""
    torch.autograd.backward(dense_nll(p, slice(0, len(p.targets_T))))


def dense_nll(p: Problem, rows: slice) -> Tensor:
    """Compute the weighted NLL of some rows from their full logits."""
    logits = (p.hidden_TD[rows] @ p.weight_VD.t()).float()
    picked_C1 = torch.log_softmax(logits, -1).gather(1, p.targets_T[rows, None])
    return -(p.weights_T[rows] * picked_C1.squeeze(1)).sum()


def liger_scaled_ce(p: Problem) -> None:
    """Run Liger's fused kernel for per-token NLL and entropy with arbitrary token weights."""
    function = library(SCALED, "LigerFusedLinearScaledCrossEntropyFunction")
    nll_T, _ = function.apply(p.hidden_TD, p.weight_VD, p.targets_T, return_entropy=True)
    (nll_T * p.weights_T).sum().backward()
