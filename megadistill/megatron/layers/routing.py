"""MoE routing: counting the tokens that each expert gets, and replaying recorded routing.

Shape legend: T tokens of a rank, L layers, E experts, K experts per token.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping

import torch
import torch.distributed as dist
from megatron.core.models.gpt import GPTModel
from megatron.core.utils import get_attr_wrapped_model
from torch import Tensor

ChooseTopK = Callable[[Tensor, int], tuple[Tensor, Tensor]]
"""`(scores_TE, K) -> (scores_TK, experts_TK)`."""


class RoutingHook:
    """A hook on a router's top-K selection, used in place of Megatron's `RouterReplay`.

    `RouterReplay` tracks one micro-batch at a time, but a pipeline stage has several in flight.
    """

    def __init__(self, num_experts: int, device: torch.device) -> None:
        self.tokens_E = torch.zeros(num_experts, dtype=torch.int64, device=device)
        """The number of training tokens per expert. Recomputed tokens count once."""
        self._recorded: deque[Tensor | None] = deque()
        self._recorded_again: deque[Tensor | None] = deque()

    def expect(self, recorded_TK: Tensor | None, *, recomputes: bool) -> None:
        """Queue the recorded experts for the next micro-batch. At -1, the router decides."""
        self._recorded.append(recorded_TK)
        if recomputes:
            self._recorded_again.append(recorded_TK)

    def get_replay_topk(
        self,
        scores_TE: Tensor,
        top_k: int,
        num_groups: int | None,
        group_top_k: int | None,
        choose: ChooseTopK,
    ) -> tuple[Tensor, Tensor]:
        """Return the scores and indices `[T, K]` of each token's experts, for Megatron's router."""
        scores_TK, experts_TK = choose(scores_TE, top_k)
        # With activation checkpointing, only the recomputation has gradients enabled.
        is_recomputation = torch.is_grad_enabled() and self._recorded_again
        recorded_TK = (self._recorded_again if is_recomputation else self._recorded).popleft()
        if recorded_TK is not None:
            experts_TK = torch.where(recorded_TK < 0, experts_TK, recorded_TK)
            scores_TK = scores_TE.gather(1, experts_TK)
        if torch.is_grad_enabled():
            ones = torch.ones_like(experts_TK.flatten())
            self.tokens_E.index_add_(0, experts_TK.flatten(), ones)
        return scores_TK, experts_TK


def observe_routers(model: GPTModel, device: torch.device) -> dict[int, RoutingHook]:
    """Install a `RoutingHook` in each router of this stage. Return them by global layer index."""
    choices = {}
    for layer in model.decoder.layers:
        choice = RoutingHook(layer.mlp.router.num_experts, device)
        choices[layer.layer_number - 1] = layer.mlp.router.router_replay = choice
    return choices


def replay_routing(
    model: torch.nn.Module, routing_TLK: Tensor | None, tp: dist.ProcessGroup
) -> None:
    """Pass the next micro-batch's recorded routing to every router that has a `RoutingHook`."""
    decoder = get_attr_wrapped_model(model, "decoder")
    if decoder.config.num_moe_experts is None:
        return
    if routing_TLK is not None and decoder.config.sequence_parallel:
        routing_TLK = routing_TLK.chunk(tp.size())[tp.rank()]
    recomputes = decoder.config.recompute_granularity is not None and torch.is_grad_enabled()
    for layer in decoder.layers:
        if (choice := layer.mlp.router.router_replay) is not None:
            recorded_TK = None if routing_TLK is None else routing_TLK[:, layer.layer_number - 1]
            choice.expect(recorded_TK, recomputes=recomputes)


def expert_load(choices: Mapping[int, RoutingHook], num_layers: int) -> dict[str, float]:
    """Compute the step's expert load balance metrics over all ranks.

    - `experts/busiest`: the largest ratio of an expert's tokens to the mean, in any layer.
    - `experts/entropy`: the load's entropy over that of a uniform load, averaged over layers.

    Must be called on all ranks.
    """
    (any_choice, *_) = choices.values()
    tokens_LE = any_choice.tokens_E.new_zeros(num_layers, len(any_choice.tokens_E))
    for layer, choice in choices.items():
        tokens_LE[layer] = choice.tokens_E
    dist.all_reduce(tokens_LE)
    shares_LE = tokens_LE.double() / tokens_LE.sum(1, keepdim=True)
    entropy_L = torch.special.entr(shares_LE).sum(1) / math.log(shares_LE.shape[1])
    return {
        "experts/busiest": float(shares_LE.max()) * shares_LE.shape[1],
        "experts/entropy": float(entropy_L.mean()),
    }
