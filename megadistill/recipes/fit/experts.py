"""Fits the experts of a mixture-of-experts layer, one at a time.

Each expert is fitted on the tokens that the fitted router sends to it, and aims at what the same
expert of the teacher makes of the teacher's input.

Shape legend: N tokens, K experts chosen per token, S tokens of one expert, H hidden size, F an
expert's intermediate size.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor

from megadistill.recipes.fit.least_squares import Inputs, Sums
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.store import Store, Stored, load
from megadistill.recipes.fit.summary import Fallback

EXPERT_TOKENS = 2048
"""The number of an expert's tokens that are collected before they go to the device."""
CPU = torch.device("cpu")


@dataclass(slots=True)
class RoutedTokens:
    """One teacher's experts, and their tokens."""

    experts: Any
    """transformers' module with the stacked weights of all experts."""
    store: Store
    _parts: list[tuple[Stored, ...]] = field(default_factory=list)
    _sorted: dict[int, list[tuple[Stored, ...]]] = field(default_factory=dict)
    """The `Inputs` of a few experts, in pieces."""

    def add(
        self, inputs_NH: Tensor, teacher_NH: Tensor, chosen_NK: Tensor, weights_NK: Tensor
    ) -> None:
        """Add tokens, with the experts that each goes to and its weight for each of them."""
        self._parts.append(self.store.keep((inputs_NH, teacher_NH, chosen_NK, weights_NK.float())))

    def of(self, expert: int, device: torch.device) -> Iterator[Inputs]:
        """Yield an expert's inputs in the fitted model and in the teacher, and their weights."""
        if self._parts and expert not in self._sorted:
            self._sort(expert)
        stored = self._sorted.get(expert, [])
        pieces: list[Inputs] = []
        for number, piece in enumerate(stored, 1):
            pieces.append(load(piece, CPU))
            if number == len(stored) or sum(len(one[0]) for one in pieces) >= EXPERT_TOKENS:
                inputs_SH, teacher_SH, weights_S = map(torch.cat, zip(*pieces, strict=True))
                yield inputs_SH.to(device), teacher_SH.to(device), weights_S.to(device)
                pieces.clear()

    def _sort(self, first: int) -> None:
        """Collect the tokens of one in K experts, starting at `first`.

        That reads all tokens K times per layer, and doubles their space. Sorting them for all
        experts at once would multiply it by K.
        """
        self._sorted.clear()
        for part in self._parts:
            inputs_NH, teacher_NH, chosen_NK, weights_NK = load(part, CPU)
            count = math.ceil(len(self.experts.down_proj) / chosen_NK.shape[1])
            for expert in range(first, first + count):
                pieces = self._sorted.setdefault(expert, [])
                tokens_S, slots_S = (chosen_NK == expert).nonzero().T
                if len(tokens_S):
                    piece = inputs_NH[tokens_S], teacher_NH[tokens_S], weights_NK[tokens_S, slots_S]
                    pieces.append(self.store.keep(piece))


def fit_experts(
    experts: Any,
    routed: Sequence[RoutedTokens],
    ranks: Ranks,
    dtype: torch.dtype,
    *,
    is_inexact: bool = False,
) -> list[Fallback]:
    """Fit `experts` in place, and return the reason for each weight that fell back."""
    fallbacks: list[Fallback] = []

    def assign(weight: Tensor, sums: Sums, num_weights: int) -> None:
        solution = sums.solve(ranks, dtype, is_inexact=is_inexact)
        weight.copy_(solution.weight_OI)
        fallbacks.extend([solution.fallback] * num_weights if solution.fallback else [])

    for expert in range(len(experts.down_proj)):
        sums = Sums(experts.gate_up_proj[expert])
        for tokens in routed:
            sums.add_teacher(tokens.experts.gate_up_proj[expert], tokens.of(expert, ranks.device))
        assign(experts.gate_up_proj[expert], sums, 2)
        down_HF = experts.down_proj[expert]
        sums = Sums(down_HF)
        for tokens in routed:
            for inputs_NH, teacher_NH, weights_N in tokens.of(expert, ranks.device):
                inner_NF = _inner(experts, expert, inputs_NH)
                wanted_NF = _inner(tokens.experts, expert, teacher_NH)
                target_NH = F.linear(wanted_NF, tokens.experts.down_proj[expert])
                errors_NH = target_NH.float() - F.linear(inner_NF, down_HF).float()
                sums.add_errors(inner_NF, errors_NH, weights_N)
        assign(down_HF, sums, 1)
    return fallbacks


def _inner(experts: Any, expert: int, inputs_NH: Tensor) -> Tensor:
    """Compute the input of an expert's down projection, which transformers does not expose."""
    gate_NF, up_NF = F.linear(inputs_NH, experts.gate_up_proj[expert]).chunk(2, dim=-1)
    inner_NF: Tensor = experts.act_fn(gate_NF) * up_NF
    return inner_NF
