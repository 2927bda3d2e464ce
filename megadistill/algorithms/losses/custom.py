"""Per-token losses from the user's own package (`loss.kind: custom`).

By the chain rule, sum_t c_t f(log pi(y_t)) has the gradient of a policy gradient loss whose frozen
token weights are -c_t f'(log pi(y_t)). Autograd computes f' on the small vector of log-probs, and
the fused LM head does the rest in its usual single pass. The user's function never sees a sharded
tensor, so it needs no knowledge of the parallel layout.

Shape suffixes: W weighted rows, C rows of one chunk, D hidden size, M per-token constants.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from megadistill.algorithms.losses.divergence_rows import LOGPROBS, sums_of
from megadistill.algorithms.losses.head import VocabularyHead, weighted_nll
from megadistill.algorithms.losses.sampled import token_statistics
from megadistill.common.utils.extensions import ExtensionError, load_function, under_key, user_code
from megadistill.config.custom import CustomConfig
from megadistill.types import MicroBatch

METRIC_PREFIX = "custom/"
"""Prefix of the metrics that a custom loss returns."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossInputs:
    """The inputs of a custom loss: fp32 vectors with one entry per sampled token.

    The tokens are an arbitrary slice of the batch, so the loss must be elementwise.
    """

    student_logprobs: Tensor
    """log pi(y_t) under the student being trained. The only input with a gradient."""
    teacher_logprobs: Tensor
    """log pi_T(y_t) under the teacher of the token's branch."""
    sampler_logprobs: Tensor
    """log mu(y_t), as reported by the rollout engine that sampled the token."""
    advantages: Tensor
    """A_t as configured in `algorithm.advantage`; by default, teacher minus student log-prob."""
    importance_weights: Tensor
    """pi / mu, bounded as configured in `algorithm.importance`. Not applied unless you use it."""
    reference_logprobs: Tensor | None = None
    """log pi_ref(y_t), if `algorithm.advantage.reference` names a model."""


TokenLoss = Callable[[LossInputs], tuple[Tensor, Tensor, Mapping[str, Tensor]]]
"""`inputs -> (losses, their derivatives by the student's log-probs, metrics)`, each `[C]`."""


def load_loss(custom: CustomConfig) -> TokenLoss:
    """Import a custom loss and bind its `kwargs`."""
    return partial(_differentiate, load_function(custom, "inputs"), custom.import_path)


def check_loss(custom: CustomConfig) -> None:
    """Call a custom loss on synthetic tokens; raise `ExtensionError` if it breaks the contract."""
    token_loss = load_loss(custom)
    generator = torch.Generator().manual_seed(0)
    student_C, teacher_C, reference_C, noise_C = -3 * torch.rand(4, 16, generator=generator)
    sampler_C = student_C + noise_C / 10

    def evaluate(rows: slice) -> Tensor:
        inputs = LossInputs(
            student_logprobs=student_C[rows].clone().requires_grad_(),
            teacher_logprobs=teacher_C[rows],
            sampler_logprobs=sampler_C[rows],
            advantages=(teacher_C - student_C)[rows],
            importance_weights=(student_C - sampler_C).exp()[rows],
            reference_logprobs=reference_C[rows],
        )
        return torch.stack(token_loss(inputs)[:2])

    whole = evaluate(slice(None))
    pieces = torch.cat([evaluate(slice(5)), evaluate(slice(5, None))], dim=1)
    if not torch.allclose(whole, pieces, rtol=1e-4, atol=1e-6, equal_nan=True):
        raise ExtensionError(
            f"import_path: {custom.import_path} gives a token a different loss depending on the "
            "other tokens in the call. It must be elementwise and deterministic. Compute "
            "statistics of a response or a batch in a custom algorithm's `advantages`."
        )


def per_token(
    head: VocabularyHead,
    hidden_WD: Tensor,
    batch: MicroBatch,
    *,
    token_loss: TokenLoss,
    make_inputs: Callable[[Tensor, Tensor], LossInputs],
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute `sum_t c_t f_t` for a custom per-token loss f.

    Column 0 of `batch.known_WM` is c_t, which holds the token mask, the branch's scale and the
    normalizer. `make_inputs(logprobs_C, known_CM)` builds the inputs of f from the other columns.
    """
    known_WM = batch.known_WM
    assert known_WM is not None
    terms_W = torch.zeros_like(batch.weights_W, dtype=torch.float64)
    metrics: dict[str, Tensor] = {}

    def weigh(rows: slice, logprobs_C: Tensor) -> Tensor:
        known_CM = known_WM[rows].to(logprobs_C)
        inputs = make_inputs(logprobs_C.detach().clone().requires_grad_(), known_CM.clone())
        with under_key("algorithm.loss"):
            losses_C, slopes_C, chunk_metrics = token_loss(inputs)
        for name, values_C in chunk_metrics.items():
            key = f"{METRIC_PREFIX}{name}_sum"
            metrics.setdefault(key, torch.zeros_like(batch.weights_W))[rows] = values_C
        # A masked token contributes nothing, even if its loss is not finite.
        factor_C = known_CM[:, 0]
        terms_W[rows] = torch.where(factor_C != 0, factor_C * losses_C, 0)
        return torch.where(factor_C != 0, -factor_C * slopes_C, 0)

    surrogate, statistics = weighted_nll(head, hidden_WD, batch.targets_W, weigh)
    # The value is the user's loss and the gradient is the surrogate's.
    loss = surrogate - surrogate.detach() + terms_W.sum().to(surrogate.dtype)
    sums = sums_of(token_statistics(statistics) | metrics, batch)
    return loss, sums | {LOGPROBS: statistics.logprobs_T}


def _differentiate(
    function: Callable[[LossInputs], object], name: str, inputs: LossInputs
) -> tuple[Tensor, Tensor, Mapping[str, Tensor]]:
    """Call the user's function, validate its result, and differentiate it."""
    logprobs_C = inputs.student_logprobs
    # The head calls this inside an autograd function, where gradients are disabled.
    with torch.enable_grad(), user_code(name):
        result = function(inputs)
        has_metrics = isinstance(result, tuple) and len(result) == 2
        losses_C, metrics = result if isinstance(result, tuple) and has_metrics else (result, {})
        _require_per_token(losses_C, logprobs_C, f"the loss of {name}")
        if not isinstance(metrics, Mapping):
            raise ExtensionError(
                f"import_path: the metrics of {name} are of type {type(metrics).__name__}, "
                "expected a dict of tensors."
            )
        for metric, values_C in metrics.items():
            if "/" in str(metric):  # A slash separates the branch from the metric in the logs.
                raise ExtensionError(
                    f"import_path: the metric {metric!r} of {name} must not contain a slash."
                )
            _require_per_token(values_C, logprobs_C, f"the metric {metric!r} of {name}")
        if not losses_C.requires_grad:
            raise ExtensionError(
                f"import_path: the loss of {name} has no gradient. It must depend on "
                "inputs.student_logprobs, which is the only differentiable input."
            )
        (slopes_C,) = torch.autograd.grad(losses_C.sum(), logprobs_C)
    return losses_C.detach(), slopes_C, {key: value.detach() for key, value in metrics.items()}


def _require_per_token(value: object, logprobs_C: Tensor, description: str) -> None:
    if isinstance(value, Tensor) and value.shape == logprobs_C.shape:
        return
    actual = f"shape {list(value.shape)}" if isinstance(value, Tensor) else type(value).__name__
    raise ExtensionError(
        f"import_path: {description} must be a tensor with one value per token, of shape "
        f"{list(logprobs_C.shape)}, but got {actual}. Do not reduce it; megadistill does that."
    )
