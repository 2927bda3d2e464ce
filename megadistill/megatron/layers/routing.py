"""Which experts take a token: counted on the way, and taken over from a record where there is one.

Shape legend: T tokens of a rank, L layers, E experts, K of them that take a token.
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


class Choice:
    """Stands between a router and its choice of experts, where Megatron has its `RouterReplay`.

    That one knows one micro-batch at a time; a pipeline stage has several on their way.
    """

    def __init__(self, num_experts: int, device: torch.device) -> None:
        self.tokens_E = torch.zeros(num_experts, dtype=torch.int64, device=device)
        """That each expert got in training; what recomputation sends again counts once."""
        self._recorded: deque[Tensor | None] = deque()
        self._recorded_again: deque[Tensor | None] = deque()

    def expect(self, recorded_TK: Tensor | None, *, recomputes: bool) -> None:
        """Experts for the next micro-batch that enters the layer, -1 where the router chooses."""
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
        """Scores and numbers of each token's experts, `[T, K]` each; Megatron's router calls it."""
        scores_TK, experts_TK = choose(scores_TE, top_k)
        # Recomputation is what has gradients; the pass before it has none.
        is_again = torch.is_grad_enabled() and self._recorded_again
        recorded_TK = (self._recorded_again if is_again else self._recorded).popleft()
        if recorded_TK is not None:
            experts_TK = torch.where(recorded_TK < 0, experts_TK, recorded_TK)
            scores_TK = scores_TE.gather(1, experts_TK)
        if torch.is_grad_enabled():
            ones = torch.ones_like(experts_TK.flatten())
            self.tokens_E.index_add_(0, experts_TK.flatten(), ones)
        return scores_TK, experts_TK


def observe_routers(model: GPTModel, device: torch.device) -> dict[int, Choice]:
    """Put a `Choice` into every router of this pipeline stage; by the layer's number in the model."""
    choices = {}
    for layer in model.decoder.layers:
        choice = Choice(layer.mlp.router.num_experts, device)
        choices[layer.layer_number - 1] = layer.mlp.router.router_replay = choice
    return choices


def replay_routing(
    model: torch.nn.Module, routing_TLK: Tensor | None, tp: dist.ProcessGroup
) -> None:
    """Tell the routers of a model that has `Choice`s what is recorded of the next micro-batch."""
    decoder = get_attr_wrapped_model(model, "decoder")
    if decoder.config.num_moe_experts is None:
        return
    if routing_TLK is not None and decoder.config.sequence_parallel:
        routing_TLK = routing_TLK.chunk(tp.size())[tp.rank()]
    recomputes = decoder.config.recompute_granularity is not None and torch.is_grad_enabled()
    for layer in decoder.layers:
        if (choice := layer.mlp.router.router_replay) is not None:
            own_TK = None if routing_TLK is None else routing_TLK[:, layer.layer_number - 1]
            choice.expect(own_TK, recomputes=recomputes)


def expert_load(choices: Mapping[int, Choice], num_layers: int) -> dict[str, float]:
    """How evenly all ranks' tokens were shared out, for the step's metrics. Collective.

    `experts/busiest`: the most tokens of an expert over the mean, in the layer where that is largest.
    `experts/entropy`: of the shares, over that of equal ones; the mean of all layers.
    """
    (some, *_) = choices.values()
    tokens_LE = some.tokens_E.new_zeros(num_layers, len(some.tokens_E))
    for layer, choice in choices.items():
        tokens_LE[layer] = choice.tokens_E
    dist.all_reduce(tokens_LE)
    shares_LE = tokens_LE.double() / tokens_LE.sum(1, keepdim=True)
    entropy_L = torch.special.entr(shares_LE).sum(1) / math.log(shares_LE.shape[1])
    return {
        "experts/busiest": float(shares_LE.max()) * shares_LE.shape[1],
        "experts/entropy": float(entropy_L.mean()),
    }
