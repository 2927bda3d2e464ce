"""Loss functions, computed through the fused LM head.

Each one has the signature `Loss` once `functools.partial` has bound its options.
"""

from megadistill.algorithms.losses.custom import LossInputs, per_token
from megadistill.algorithms.losses.fixed import by_branch, cross_entropy, with_logprobs
from megadistill.algorithms.losses.full_vocabulary import full_vocabulary
from megadistill.algorithms.losses.joined import answer_conditioned, policy_gradient_and
from megadistill.algorithms.losses.protocol import Loss
from megadistill.algorithms.losses.sampled import masked_cross_entropy, policy_gradient
from megadistill.algorithms.losses.top_k import top_k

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
