"""Compares flash-linear-attention's Gated DeltaNet kernels with transformers' PyTorch code.

Some versions of Triton compute wrong gradients for these kernels on Hopper, without an error.
"""

from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec

import torch
from torch import Tensor
from torch.nn import functional

from megadistill.commands.verify.findings import StageContext, at_most, needs_gpu
from megadistill.launch.findings import Finding
from megadistill.models.megatron.layers.delta_rule import Inputs, fused_delta_rule, torch_delta_rule

CHECK = "Gated DeltaNet kernels"
LENGTHS = (70, 3, 300)
"""Packed sequences that end inside a chunk of 64 tokens."""
HEAD_SIZE = 128
MAX_ERROR = 0.03
"""The allowed error of a bf16 result, relative to its norm. A wrong one is off by about 1."""
NAMES = (
    "output",
    "query gradient",
    "key gradient",
    "value gradient",
    "decay gradient",
    "rate gradient",
)
ADVICE = "Qwen3.5 would train wrongly; install the pinned packages with tools/setup_env.sh --gpu"


def delta_rule_findings(context: StageContext) -> Iterator[Finding]:
    """Check the output and every gradient on packed sequences."""
    if not context.gpu:
        yield needs_gpu(CHECK)
        return
    if find_spec("fla") is None:
        yield Finding(check=CHECK, verdict="fail", found="fla-core is not installed", advice=ADVICE)
        return
    found = _results(fused_delta_rule, context.device)
    for name, one, exact in zip(NAMES, found, _results(torch_delta_rule, "cpu"), strict=True):
        error = float((one - exact).norm() / exact.norm())
        yield at_most(f"{CHECK}: {name}", error, MAX_ERROR, ADVICE)


def _results(rule: Callable[[Inputs, Sequence[int]], Tensor], device: str) -> list[Tensor]:
    """Return the output and the gradients for fixed inputs with one key and two value heads."""
    generator = torch.Generator().manual_seed(0)

    def normal(*shape: int) -> Tensor:
        return torch.randn(sum(LENGTHS), *shape, generator=generator)

    query, key, value, rate, decay = (
        one.to(device).requires_grad_()
        for one in (
            normal(1, HEAD_SIZE).bfloat16(),
            normal(1, HEAD_SIZE).bfloat16(),
            normal(2, HEAD_SIZE).bfloat16(),
            normal(2).sigmoid().bfloat16(),
            -0.05 * functional.softplus(normal(2)),
        )
    )
    inputs = query, key, value, decay, rate
    output = rule(inputs, LENGTHS)
    gradients = torch.autograd.grad(output, inputs, normal(2, HEAD_SIZE).to(output))
    return [one.detach().float().cpu() for one in (output, *gradients)]
