"""Self-attention with the features that Megatron lacks, for both CPUs and GPUs.

Shape legend: S tokens, B batch, H heads of this rank, D head size, K rotary embeddings of the
model, A tokens of all packed sequences, T tokens that remain after shared prefixes are removed.
"""

from dataclasses import dataclass
from typing import Any

import torch
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.transformer import attention
from torch import Tensor

from megadistill.convert.families import ModelSpec
from megadistill.megatron.layers.norms import JointNorm
from megadistill.megatron.layers.rotary import attention_scale


@dataclass
class Sequences(PackedSeqParams):  # type: ignore[misc]
    """Packed sequence parameters, plus the shared-prefix indices of `MicroBatch`.

    The indices are stored here because Megatron keeps this object for activation recomputation.
    """

    computed_T: Tensor | None = None
    copies_A: Tensor | None = None


class SelfAttention(attention.SelfAttention):  # type: ignore[misc]
    """Self-attention with per-layer RoPE, QK norms over all heads, and prefix sharing."""

    def __init__(self, *args: Any, model: ModelSpec, **kwargs: Any) -> None:
        """Configure this layer from `model`, and pass the other arguments to the parent class."""
        super().__init__(*args, **kwargs)
        rotary = model.attention[self.layer_number - 1].rotary
        self.num_rotaries = len(model.rotaries)
        self.rotary = rotary and model.rotaries.index(rotary)
        self.rotary_dim = rotary.dim if rotary else 0
        # Megatron scales the cosines and sines, but not in its fused kernel for packed sequences.
        # Multiplying only the queries by the squared scale is equivalent and works everywhere.
        self.query_scale = attention_scale(rotary) ** 2 if rotary else 1.0
        self.query_norm = self.key_norm = None
        if model.joint_qk_norm:
            sizes = (self.query_projection_size, self.kv_projection_size)
            self.query_norm, self.key_norm = (
                JointNorm(size, self.config, self.tp_group, self.linear_qkv.weight.device)
                for size in sizes
            )
        self._sequences = Sequences()
        """The current forward pass's sequences, which Megatron does not pass to every method."""
        self.core_attention.register_forward_hook(self._drop_prefix_copies)

    def forward(
        self, *args: Any, rotary_pos_emb: Tensor | None = None, **kwargs: Any
    ) -> tuple[Tensor, Tensor | None]:
        """Select this layer's RoPE from the concatenated `[S, 1, 1, 2 K dim / 2]`, then attend."""
        if rotary_pos_emb is not None and self.rotary is not None and self.num_rotaries > 1:
            halves = torch.unflatten(rotary_pos_emb, -1, (2, self.num_rotaries, -1))
            rotary_pos_emb = halves[..., self.rotary, :].flatten(-2)
        self._sequences = kwargs.get("packed_seq_params") or Sequences()
        result: tuple[Tensor, Tensor | None] = super().forward(
            *args, rotary_pos_emb=rotary_pos_emb, **kwargs
        )
        return result

    def get_query_key_value_tensors(self, *args: Any, **kwargs: Any) -> tuple[Tensor, ...]:
        """Return queries, keys and values `[S, B, H, D]`, with shared prefixes expanded."""
        query, key, value = super().get_query_key_value_tensors(*args, **kwargs)
        if self.query_norm is not None and self.key_norm is not None:
            query, key = self.query_norm(query), self.key_norm(key)
        if self.query_scale != 1:
            rotated, rest = query.tensor_split([self.rotary_dim], -1)
            query = torch.cat([rotated * self.query_scale, rest], -1)
        if (copies_A := self._sequences.copies_A) is None:
            return query, key, value
        # Go through fp32, so that the backward pass sums the gradients of a token's copies in fp32.
        return tuple(x.float().index_select(0, copies_A).to(x.dtype) for x in (query, key, value))

    def _drop_prefix_copies(self, _core: torch.nn.Module, _inputs: Any, attended: Tensor) -> Tensor:
        """Reduce the attention output from `[A, ...]` to `[T, ...]`."""
        computed_T = self._sequences.computed_T
        return attended if computed_T is None else attended.index_select(0, computed_T)
