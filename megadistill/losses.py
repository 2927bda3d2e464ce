"""The public path of the loss functions, which are in `algorithms/losses`."""

from megadistill.algorithms.losses import (
    Loss,
    LossInputs,
    answer_conditioned,
    by_branch,
    cross_entropy,
    full_vocabulary,
    masked_cross_entropy,
    per_token,
    policy_gradient,
    policy_gradient_and,
    top_k,
    with_logprobs,
)

__all__ = [
    "Loss",
    "LossInputs",
    "answer_conditioned",
    "by_branch",
    "cross_entropy",
    "full_vocabulary",
    "masked_cross_entropy",
    "per_token",
    "policy_gradient",
    "policy_gradient_and",
    "top_k",
    "with_logprobs",
]
