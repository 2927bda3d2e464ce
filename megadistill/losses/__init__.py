"""Loss functions, computed through the fused LM head.

Each one has the signature `Loss` once `functools.partial` has bound its options.
"""

from megadistill.losses.custom import LossInputs, per_token
from megadistill.losses.fixed import by_branch, cross_entropy, with_logprobs
from megadistill.losses.full_vocabulary import full_vocabulary
from megadistill.losses.joined import answer_conditioned, policy_gradient_and
from megadistill.losses.protocol import Loss
from megadistill.losses.sampled import masked_cross_entropy, policy_gradient
from megadistill.losses.top_k import top_k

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
