"""The description of a micro-batch that every layer receives, and attention over its sequences.

Shape legend: A tokens of all packed sequences, T tokens that remain after shared prefixes are
removed, S tokens of this rank, P size of a per-layer embedding.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

import torch
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.tensor_parallel import checkpoint
from megatron.core.transformer.enums import AttnMaskType
from torch import Tensor

from megadistill.models.image_attention import ImageBlock

KEPT_COPIES = 1.25
"""The largest A / T for which the copied keys and values are kept for the backward pass."""


class _Mask(Enum):
    """Transformer Engine's mask for queries that end their sequences, which Megatron lacks."""

    padding_causal_bottom_right = 0


@dataclass
class Sequences(PackedSeqParams):  # type: ignore[misc]
    """Packed sequence parameters, plus what our own layers need to know about a micro-batch.

    With shared prefixes, `cu_seqlens_q` counts only the tokens that are computed, which are the
    last of each sequence. All this is stored here because Megatron keeps this object for
    activation recomputation.
    """

    computed_T: Tensor | None = None
    copies_A: Tensor | None = None
    """The shared-prefix indices of `MicroBatch`."""
    token_ids_T: Tensor | None = None
    position_ids_T: Tensor | None = None
    lengths: tuple[int, ...] = ()
    """The length of each sequence, on the host."""
    layer_inputs: tuple[Tensor, ...] = ()
    """Each layer's own token embeddings `[S, P]`, if the model has them."""
    shared_keys: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict)
    """The keys and values that later layers will use, by the layer that computed them."""
    image_blocks: Sequence[ImageBlock] = ()
    """The images whose tokens attend to each other in both directions."""

    def expanded(self, x_T: Tensor) -> Tensor:
        """Copy the shared prefixes to every sequence, which turns `[T, ...]` into `[A, ...]`."""
        if self.copies_A is None:
            return x_T
        # Go through fp32, so that the backward pass sums the gradients of a token's copies in fp32.
        return x_T.float().index_select(0, self.copies_A).to(x_T.dtype)

    def attend(self, core: torch.nn.Module, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Run `core`, a layer's core attention, on `[T, 1, heads, size]`, and return `[T, 1, ...]`.

        Only the keys and values of shared prefixes are copied. Many copies would take more memory
        than all other activations, so the backward pass then repeats this call.
        """
        if self.qkv_format is None:  # With context parallelism, a sequence is not packed.
            output: Tensor = core(query, key, value, None, attn_mask_type=AttnMaskType.causal)
            return output
        mask = AttnMaskType.causal if self.copies_A is None else _Mask.padding_causal_bottom_right

        def packed(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            inputs = (x.squeeze(1) for x in (query, self.expanded(key), self.expanded(value)))
            attended: Tensor = core(*inputs, None, attn_mask_type=mask, packed_seq_params=self)
            return attended.reshape(len(attended), 1, -1)

        if sum(self.lengths) <= KEPT_COPIES * len(query) or not torch.is_grad_enabled():
            return packed(query, key, value)
        recomputed: Tensor = checkpoint(packed, False, query, key, value)
        return recomputed

    def reduced(self, x_A: Tensor) -> Tensor:
        """Drop the copies of shared prefixes, which turns `[A, ...]` into `[T, ...]`."""
        return x_A if self.computed_T is None else x_A.index_select(0, self.computed_T)
