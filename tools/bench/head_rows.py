"""The implementations that `head.py` times: ours, bare matmuls, autograd and libraries.

Each is a function of the problem that runs forward and backward and leaves gradients in `.grad`.
Liger (`liger-kernel`) and TRL (`trl`) are used if they are installed. Liger's scaled cross-entropy
uses its SM90 kernel on Hopper and a PyTorch fallback modeled on verl's elsewhere. On a GPU, that
fallback is also timed separately.
"""

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from megadistill.algorithms.losses import top_k
from megadistill.algorithms.losses.head import (
    VocabularyHead,
    logprobs,
    score,
    weighted_divergence,
    weighted_nll,
)
from megadistill.algorithms.losses.head.divergence import JSD, REVERSE_KL
from megadistill.commands.verify import head_rows
from megadistill.commands.verify.head_rows import (
    PRODUCTS,
    SCALED,
    dense_nll,
    library,
    liger_scaled_ce,
    naive,
)
from megadistill.types import MicroBatch

__all__ = ["PRODUCTS", "RIVALS", "Problem", "communication"]

RECOMPUTE_CHUNK = 256
TRL_VOCABULARY_CHUNK = 32768
TOP_K, TEMPERATURE = 512, 1.5
"""The values that RAFT uses."""


class Problem(head_rows.Problem):
    """A problem that covers all of the head's functions, beyond the one that `verify` times."""

    @cached_property
    def batch(self) -> MicroBatch:
        """Build a micro-batch for RAFT's loss, including the teacher's top K."""
        size = min(TOP_K, self.head.vocab_size)
        targets_T = self.targets_T
        top = score(
            self.teacher,
            self.teacher_TD,
            targets_T[:, None][:, :0],
            temperature=TEMPERATURE,
            top_k=size,
        )
        return MicroBatch(
            token_ids_T=targets_T,
            position_ids_T=targets_T,
            cu_seqlens=targets_T,
            rows_W=targets_T,
            targets_W=targets_T,
            weights_W=self.weights_T,
            divergence_weights_W=self.weights_T,
            sample_ids=(),
            top_ids_WK=top.top_ids_TK,
            top_logprobs_WK=top.top_logprobs_TK,
        )

    def implementations(
        self, group: dist.ProcessGroup | None = None
    ) -> dict[str, Callable[[], object]]:
        head = VocabularyHead(
            weight_VD=self.weight_VD,
            vocab_size=self.head.vocab_size,
            group=group,
            accumulate_into_main_grad=True,
        )
        teacher = VocabularyHead(
            weight_VD=self.teacher.weight_VD, vocab_size=head.vocab_size, group=group
        )
        ids_T1, batch = self.targets_T[:, None], self.batch
        pair = head, self.hidden_TD, teacher, self.teacher_TD, self.weights_T

        def backward(loss: Tensor) -> None:
            torch.autograd.backward(loss)

        return {
            "one-pass": lambda: backward(
                weighted_nll(head, self.hidden_TD, self.targets_T, self.weights_T)[0]
            ),
            "two-pass": lambda: backward(
                (logprobs(head, self.hidden_TD, ids_T1)[:, 0] * self.weights_T).sum()
            ),
            "score": lambda: score(teacher, self.teacher_TD, ids_T1),
            "score top-64": lambda: score(teacher, self.teacher_TD, ids_T1, top_k=64),
            "reverse KL": lambda: backward(weighted_divergence(*pair, REVERSE_KL)[0]),
            "JSD": lambda: backward(weighted_divergence(*pair, JSD)[0]),
            "top-512 KL": lambda: backward(
                top_k(head, self.hidden_TD, batch, temperature=TEMPERATURE)[0]
            ),
        }


class SentBytes(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts the bytes that this rank passes to collectives."""

    total = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace == "c10d":
            sent = args[1] if "allgather" in func.__name__ else args[0]
            self.total += sum(tensor.nbytes for tensor in sent)
        return func(*args, **(kwargs or {}))


def communication() -> dict[str, float]:
    """Measure the bytes sent per token and rank, which do not depend on the number of ranks."""
    store = dist.HashStore()  # type: ignore[attr-defined]
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    with torch.device("cpu"):
        problem = Problem(64, 16, 512, torch.float32)
        found = {}
        for name, function in problem.implementations(dist.group.WORLD).items():
            with SentBytes() as mode:  # type: ignore[no-untyped-call]
                function()
            found[name] = mode.total / 64
    dist.destroy_process_group()
    return found


def naive_top_k(p: Problem) -> None:
    """Compute RAFT's KL from the full logits, with a softmax over the teacher's top K."""
    assert p.batch.top_ids_WK is not None
    assert p.batch.top_logprobs_WK is not None
    logits = (p.hidden_TD @ p.weight_VD.t()).float() / TEMPERATURE
    student_TK = torch.log_softmax(logits.gather(1, p.batch.top_ids_WK), -1)
    teacher_TK = torch.log_softmax(p.batch.top_logprobs_WK, -1)
    kl_T = (teacher_TK.exp() * (teacher_TK - student_TK)).sum(-1)
    (TEMPERATURE**2 * p.weights_T * kl_T).sum().backward()  # type: ignore[no-untyped-call]


def chunk_recompute(p: Problem) -> None:
    """Compute the policy gradient in chunks that the backward pass recomputes."""
    for start in range(0, len(p.targets_T), RECOMPUTE_CHUNK):
        rows = slice(start, start + RECOMPUTE_CHUNK)
        checkpoint(dense_nll, p, rows, use_reentrant=False).backward()


def liger_torch_path(p: Problem) -> None:
    """Run Liger's PyTorch fallback, which follows verl's implementation."""
    function = library(SCALED, "_FusedLinearPPOFallbackFunction")
    nll_T, _ = function.apply(p.hidden_TD, p.weight_VD, p.targets_T, 1.0, -100, True)
    (nll_T * p.weights_T).sum().backward()


def liger_jsd(p: Problem) -> None:
    """Run Liger's mean JSD in one pass, with chunks of 1,024 rows."""
    loss = library("liger_kernel.chunked_loss", "LigerFusedLinearJSDLoss")(
        weight_hard_loss=0.0, weight_soft_loss=1.0, compiled=False
    )
    loss(p.hidden_TD, p.weight_VD, p.teacher_TD, p.teacher.weight_VD, p.targets_T).backward()


def trl_logprobs(p: Problem) -> None:
    """Run TRL's per-token log-probs and entropy, which accept any upstream gradient."""
    function = library("trl.kernels.chunked_logprob", "ChunkedLogProbFunction")
    logprobs_T, *_ = function.apply(
        p.hidden_TD,
        p.weight_VD,
        None,
        p.targets_T,
        1.0,
        TRL_VOCABULARY_CHUNK,
        None,
        1.0,
        ("entropy",),
    )
    (logprobs_T * p.weights_T).sum().backward()


def trl_divergence(p: Problem, beta: float) -> None:
    """Run TRL's per-token divergence, which accepts any upstream gradient."""
    function = library("trl.kernels.chunked_divergence", "ChunkedDivergenceFunction")
    inputs = p.hidden_TD, p.weight_VD, None, p.teacher_TD, p.teacher.weight_VD, None
    values_T, _ = function.apply(*inputs, beta)
    (values_T * p.weights_T).sum().backward()


RIVALS: Mapping[str, Callable[[Problem], None]] = {
    "naive": naive,
    "naive top-512 KL": naive_top_k,
    "chunk-recompute": chunk_recompute,
    "Liger scaled CE": liger_scaled_ce,
    "Liger torch path (verl)": liger_torch_path,
    "Liger JSD": liger_jsd,
    "TRL chunked log-prob": trl_logprobs,
    "TRL chunked reverse KL": lambda p: trl_divergence(p, 1.0),
    "TRL chunked JSD": lambda p: trl_divergence(p, 0.5),
}
