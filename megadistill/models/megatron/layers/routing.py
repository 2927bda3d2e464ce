"""MoE routing: DeepSeek's selection, counting each expert's tokens, and replaying recorded routing.

Shape legend: T tokens of a rank, L layers, E experts, K experts per token.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.utils import get_attr_wrapped_model
from torch import Tensor

from megadistill.models.architectures.mixtures import GROUP_SCORES, MixtureSpec

ChooseTopK = Callable[[Tensor, int], tuple[Tensor, Tensor]]
"""`(scores_TE, K) -> (scores_TK, experts_TK)`."""


class Selection:
    """A router's top-K selection, used in place of Megatron's `RouterReplay`."""

    def __init__(self, groups: tuple[int, int] | None) -> None:
        self.groups = groups
        """As in `MixtureSpec`. Megatron's own limit ranks the groups in another way."""

    def get_replay_topk(
        self,
        scores_TE: Tensor,
        top_k: int,
        num_groups: int | None,
        group_top_k: int | None,
        choose: ChooseTopK,
    ) -> tuple[Tensor, Tensor]:
        """Return the scores and indices `[T, K]` of each token's experts, for Megatron's router."""
        if self.groups is None:
            return choose(scores_TE, top_k)
        count, chosen = self.groups
        by_group = torch.unflatten(scores_TE, 1, (count, -1))
        sums = by_group.topk(GROUP_SCORES).values.sum(-1)
        is_left_out = torch.ones_like(sums, dtype=torch.bool)
        is_left_out.scatter_(1, sums.topk(chosen).indices, False)
        return choose(by_group.masked_fill(is_left_out[..., None], -torch.inf).flatten(1), top_k)


class RoutingHook(Selection):
    """A selection that counts each expert's tokens, and can replay a recorded one.

    `RouterReplay` tracks one micro-batch at a time, but a pipeline stage has several in flight.
    """

    def __init__(
        self, num_experts: int, groups: tuple[int, int] | None, device: torch.device
    ) -> None:
        super().__init__(groups)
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
        scores_TK, experts_TK = super().get_replay_topk(scores_TE, top_k, None, None, choose)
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


def routers(decoder: torch.nn.Module) -> dict[int, Any]:
    """Return the routers of a stage's decoder, by global layer index."""
    layers: Any = decoder.layers
    return {one.layer_number - 1: one.mlp.router for one in layers if hasattr(one.mlp, "router")}


def configure_routers(model: LanguageModule, mixture: MixtureSpec) -> None:
    """Give sigmoid routers their bias, and limit them to the best groups of experts."""
    for router in routers(model.decoder).values():
        if mixture.router == "sigmoid":
            # Megatron would update a buffer to balance the load, and we would not export it.
            bias_E = torch.empty(mixture.num_experts, dtype=torch.float32)
            router.expert_bias = torch.nn.Parameter(bias_E, requires_grad=False)
        if mixture.groups:
            router.router_replay = Selection(mixture.groups)


def observe_routers(model: LanguageModule, device: torch.device) -> dict[int, RoutingHook]:
    """Install a `RoutingHook` in each router of this stage. Return them by global layer index."""
    choices = {}
    for layer, router in routers(model.decoder).items():
        groups = router.router_replay and router.router_replay.groups
        choices[layer] = router.router_replay = RoutingHook(router.num_experts, groups, device)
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
    for layer, router in routers(decoder).items():
        if isinstance(choice := router.router_replay, RoutingHook):
            recorded_TK = None if routing_TLK is None else routing_TLK[:, layer]
            choice.expect(recorded_TK, recomputes=recomputes)


def expert_load(
    choices: Mapping[int, RoutingHook], config: TransformerConfig, device: torch.device
) -> dict[str, float]:
    """Compute the step's expert load balance metrics over all ranks.

    - `experts/busiest`: the largest ratio of an expert's tokens to the mean, in any layer.
    - `experts/entropy`: the load's entropy over that of a uniform load, averaged over layers.

    Must be called on all ranks.
    """
    shape = config.num_layers, config.num_moe_experts
    tokens_LE = torch.zeros(shape, dtype=torch.int64, device=device)
    for layer, choice in choices.items():
        tokens_LE[layer] = choice.tokens_E
    dist.all_reduce(tokens_LE)
    tokens_LE = tokens_LE[tokens_LE.any(1)]  # Some layers may have no experts.
    shares_LE = tokens_LE.double() / tokens_LE.sum(1, keepdim=True)
    entropy_L = torch.special.entr(shares_LE).sum(1) / math.log(shares_LE.shape[1])
    return {
        "experts/busiest": float(shares_LE.max()) * shares_LE.shape[1],
        "experts/entropy": float(entropy_L.mean()),
    }
