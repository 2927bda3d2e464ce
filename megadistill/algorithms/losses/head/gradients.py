"""Accumulate a sweep's gradients, and return them to autograd or to Megatron's `main_grad`."""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from megadistill.algorithms.losses.head.projection import add_weight_gradient, hidden_gradient
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientSums:
    """The hidden gradient (in the hidden dtype) and the fp32 weight gradient, if needed."""

    hidden_TD: Tensor | None
    weight_VD: Tensor | None
    """A separate accumulator, or Megatron's `main_grad`."""

    @classmethod
    def start(
        cls, ctx: Any, head: VocabularyHead, hidden_TD: Tensor, *, wanted: bool = True
    ) -> GradientSums:
        """Allocate the gradients that autograd needs.

        The hidden states and the weight must be the first two inputs of the function that owns
        `ctx`.
        """
        for_hidden, for_weight = (wanted and needed for needed in ctx.needs_input_grad[:2])
        weight_VD = None
        if for_weight:
            weight_VD = main_grad(head)
            if weight_VD is None:
                weight_VD = torch.zeros_like(head.weight_VD, dtype=head.compute_dtype)
        return cls(
            hidden_TD=torch.empty_like(hidden_TD) if for_hidden else None, weight_VD=weight_VD
        )

    @property
    def wanted(self) -> bool:
        """Whether any gradient is needed."""
        return self.hidden_TD is not None or self.weight_VD is not None

    def add(
        self,
        head: VocabularyHead,
        hidden_TD: Tensor,
        rows: slice,
        tile_CV: Tensor,
        scale_C: Tensor | None = None,
    ) -> None:
        """Backpropagate a chunk's logit gradient `scale * tile` to the hidden states and weight.

        The row factors are applied to the small operands, to avoid another pass over the tile.
        """
        hidden_CD = hidden_TD[rows]
        if self.hidden_TD is not None:
            partial_CD = hidden_gradient(tile_CV, head.true_weight)
            self.hidden_TD[rows] = partial_CD if scale_C is None else partial_CD * scale_C[:, None]
        if self.weight_VD is not None:
            if scale_C is not None:
                hidden_CD = (hidden_CD * scale_C[:, None]).to(tile_CV.dtype)
            add_weight_gradient(self.weight_VD[: head.num_true_rows], tile_CV, hidden_CD)

    def keep(self, ctx: Any, head: VocabularyHead) -> None:
        """Save the gradients with `save_for_backward`, which frees them right after backward."""
        weight_VD = None if head.accumulate_into_main_grad else self.weight_VD
        ctx.save_for_backward(self.hidden_TD, weight_VD)
        ctx.head = head

    @classmethod
    def kept(cls, ctx: Any, upstream: Tensor) -> GradientSums:
        """Return the gradients that `keep` saved, multiplied by the upstream gradient."""
        hidden_TD, weight_VD = ctx.saved_tensors
        if bool(upstream == 1.0):
            if ctx.needs_input_grad[1] and weight_VD is None:
                weight_VD = main_grad(ctx.head)
            return cls(hidden_TD=hidden_TD, weight_VD=weight_VD)
        if ctx.head.accumulate_into_main_grad:
            raise ValueError(
                "main_grad already holds the gradient of this sum, but backward got the upstream "
                f"gradient {float(upstream)}. Put such factors in the row weights instead."
            )
        if hidden_TD is not None:
            hidden_TD = hidden_TD * upstream.to(hidden_TD.dtype)
        if weight_VD is not None:
            weight_VD = weight_VD * upstream
        return cls(hidden_TD=hidden_TD, weight_VD=weight_VD)

    def hand_out(self, head: VocabularyHead) -> tuple[Tensor | None, Tensor | None]:
        """Return both gradients for autograd. The hidden one is this rank's partial sum."""
        hidden_TD = self.hidden_TD
        weight_VD = self.weight_VD
        if weight_VD is None:
            return hidden_TD, None
        if head.accumulate_into_main_grad:
            return hidden_TD, announce_main_grad(head.weight_VD)
        return hidden_TD, weight_VD.to(head.weight_VD.dtype)


def main_grad(head: VocabularyHead) -> Tensor | None:
    """Return Megatron's gradient buffer for the weight, or None if the head does not use it."""
    if not head.accumulate_into_main_grad:
        return None
    buffer_VD: Tensor = head.weight_VD.main_grad  # type: ignore[attr-defined]
    if buffer_VD.dtype != head.compute_dtype:
        raise ValueError(f"main_grad must be {head.compute_dtype}, found {buffer_VD.dtype}")
    return buffer_VD


def announce_main_grad(weight_VD: Tensor) -> Tensor | None:
    """Tell Megatron's DDP that `main_grad` already holds this gradient, and return a placeholder.

    Megatron's hook runs only if autograd delivers a gradient, and ignores its value when
    `grad_added_to_main_grad` is set. With `zero_out_wgrad` (tied embeddings) the hook adds the
    value anyway, so it must be zeros. A parameter outside DDP needs no placeholder.
    """
    attributes = vars(weight_VD)
    if "grad_added_to_main_grad" not in attributes:
        return None
    weight_VD.grad_added_to_main_grad = True  # type: ignore[attr-defined]
    if attributes.get("zero_out_wgrad", False):
        return torch.zeros_like(weight_VD)
    return torch.empty_like(weight_VD)
