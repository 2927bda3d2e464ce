"""Self-attention with what Megatron has no option for, on a CPU and a GPU alike.

Shape legend: S tokens, B batch, H heads of this rank, D head size, K rotary embeddings of the model;
A tokens of all packed sequences, T those of them that are computed.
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
    """Packed sequences with the prefixes that they share, as in `MicroBatch`. Megatron keeps it for recomputation."""

    computed_T: Tensor | None = None
    copies_A: Tensor | None = None


class SelfAttention(attention.SelfAttention):  # type: ignore[misc]
    """A layer's own rotary embedding and its scale; queries and keys normalised over all heads; shared prefixes."""

    def __init__(self, *args: Any, model: ModelSpec, **kwargs: Any) -> None:
        """`model` says it of each layer; all else as for the parent."""
        super().__init__(*args, **kwargs)
        own = model.attention[self.layer_number - 1].rotary
        self.num_rotaries = len(model.rotaries)
        self.rotary = own and model.rotaries.index(own)
        self.rotary_dim = own.dim if own else 0
        # Megatron scales cosine and sine, but not in its fused kernel for packed sequences. The
        # square of the scale on the queries alone does the same everywhere.
        self.query_scale = attention_scale(own) ** 2 if own else 1.0
        self.query_norm = self.key_norm = None
        if model.joint_qk_norm:
            sizes = (self.query_projection_size, self.kv_projection_size)
            self.query_norm, self.key_norm = (
                JointNorm(size, self.config, self.tp_group, self.linear_qkv.weight.device)
                for size in sizes
            )
        self._sequences = Sequences()
        """Of the forward under way, which Megatron does not hand to all of its parts."""
        self.core_attention.register_forward_hook(self._computed)

    def forward(
        self, *args: Any, rotary_pos_emb: Tensor | None = None, **kwargs: Any
    ) -> tuple[Tensor, Tensor | None]:
        """As the parent's, with the model's embeddings side by side: `[S, 1, 1, 2 K dim / 2]`."""
        if rotary_pos_emb is not None and self.rotary is not None and self.num_rotaries > 1:
            halves = torch.unflatten(rotary_pos_emb, -1, (2, self.num_rotaries, -1))
            rotary_pos_emb = halves[..., self.rotary, :].flatten(-2)
        self._sequences = kwargs.get("packed_seq_params") or Sequences()
        result: tuple[Tensor, Tensor | None] = super().forward(
            *args, rotary_pos_emb=rotary_pos_emb, **kwargs
        )
        return result

    def get_query_key_value_tensors(self, *args: Any, **kwargs: Any) -> tuple[Tensor, ...]:
        """As the parent's: `[S, B, H, D]` of queries, keys and values."""
        query, key, value = super().get_query_key_value_tensors(*args, **kwargs)
        if self.query_norm is not None and self.key_norm is not None:
            query, key = self.query_norm(query), self.key_norm(key)
        if self.query_scale != 1:
            rotated, rest = query.tensor_split([self.rotary_dim], -1)
            query = torch.cat([rotated * self.query_scale, rest], -1)
        if (copies_A := self._sequences.copies_A) is None:
            return query, key, value
        # By way of fp32, in which backward then sums the gradients of a token's copies.
        return tuple(x.float().index_select(0, copies_A).to(x.dtype) for x in (query, key, value))

    def _computed(self, _core: torch.nn.Module, _inputs: Any, attended: Tensor) -> Tensor:
        """`[A, ...]` to `[T, ...]`."""
        computed_T = self._sequences.computed_T
        return attended if computed_T is None else attended.index_select(0, computed_T)
