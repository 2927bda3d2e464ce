"""Self-attention with the features that Megatron lacks, for both CPUs and GPUs.

Shape legend: S tokens, B batch, H query heads and G key/value heads of this rank, D head size.
"""

from dataclasses import replace
from typing import Any

import torch
from megatron.core.transformer import attention
from torch import Tensor
from torch.nn import functional

from megadistill.convert.model_spec import ModelSpec
from megadistill.convert.shapes import projections
from megadistill.megatron.layers.attention import zigzag_positions
from megadistill.megatron.layers.norms import JointNorm
from megadistill.megatron.layers.rotary import attention_scale
from megadistill.megatron.layers.sequences import Sequences as Sequences

FUSED_ROPE_ELEMENTS = 2**31
"""The most elements that a tensor may span in Transformer Engine's RoPE, with its int32 offsets."""


class SelfAttention(attention.SelfAttention):  # type: ignore[misc]
    """Self-attention with per-layer RoPE, more kinds of norms, shared keys and prefix sharing."""

    def __init__(
        self,
        *args: Any,
        model: ModelSpec,
        submodules: attention.SelfAttentionSubmodules,
        layer_number: int,
        **kwargs: Any,
    ) -> None:
        """Configure this layer from `model`, and pass the other arguments to the parent class."""
        layer = layer_number - 1
        own = model.of_layer(layer)
        submodules = _with_projections(submodules, own)
        super().__init__(*args, submodules=submodules, layer_number=layer_number, **kwargs)
        self._own = own
        self._may_fuse_rope = self.config.apply_rope_fusion
        self._key_source = model.key_source(layer) if own.mixer == "shared_keys" else None
        if self._key_source is not None:
            self.k_layernorm: Any = None
        self._lends_keys = any(
            other.mixer == "shared_keys" and model.key_source(number) == layer
            for number, other in enumerate(model.layers)
        )
        rotary = model.attention[layer].rotary
        self._frequencies = None
        """This layer's part of the model's concatenated frequencies, if there are several."""
        if rotary and len(model.rotaries) > 1:
            first = sum(other.dim // 2 for other in model.rotaries[: model.rotaries.index(rotary)])
            self._frequencies = slice(first, first + rotary.dim // 2)
        self.rotary_dim = rotary.dim if rotary else 0
        # Megatron scales the cosines and sines, but not in its fused kernel for packed sequences.
        # Multiplying only the queries by the squared scale is equivalent and works everywhere.
        self.query_scale = attention_scale(rotary) ** 2 if rotary else 1.0
        self._query_growth = model.attention[layer].query_growth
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
        """Select this layer's RoPE from the concatenated angles, then attend."""
        if rotary_pos_emb is not None and self._frequencies is not None:
            halves = torch.unflatten(rotary_pos_emb, -1, (2, -1))
            rotary_pos_emb = halves[..., self._frequencies].flatten(-2)
        self._sequences = kwargs.get("packed_seq_params") or Sequences()
        result: tuple[Tensor, Tensor | None] = super().forward(
            *args, rotary_pos_emb=rotary_pos_emb, **kwargs
        )
        self._sequences = Sequences()  # It may hold activations, which must not outlive the pass.
        return result

    def get_query_key_value_tensors(
        self, hidden: Tensor, *args: Any, **kwargs: Any
    ) -> tuple[Tensor, ...]:
        """Return queries, keys and values, with shared prefixes expanded, and any output gate."""
        gate: list[Tensor] = []
        if self._own.mixer == "attention":
            query, key, value, *gate = super().get_query_key_value_tensors(hidden, *args, **kwargs)
        else:
            query, key, value = self._without_value_projection(hidden)
        if self._own.value_norm and self._key_source is None:
            value = functional.rms_norm(value, value.shape[-1:], eps=self.config.layernorm_epsilon)
        if self._lends_keys:
            self._sequences.shared_keys[self.layer_number - 1] = key, value
        if self.query_norm is not None and self.key_norm is not None:
            query, key = self.query_norm(query), self.key_norm(key)
        if self.query_scale != 1:
            rotated, rest = query.tensor_split([self.rotary_dim], -1)
            query = torch.cat([rotated * self.query_scale, rest], -1)
        if growth := self._query_growth:
            factors_S = 1 + growth.beta * torch.log1p(self._positions(query) // growth.period)
            query = query * factors_S.to(query.dtype)[:, None, None, None]
        query, key, value = map(self._sequences.expanded, (query, key, value))
        span = len(query) * max(query.stride(0), key.stride(0))
        # Megatron reads this setting next, when it rotates these queries and keys.
        self.config.apply_rope_fusion = self._may_fuse_rope and span <= FUSED_ROPE_ELEMENTS
        return query, key, value, *gate

    def _without_value_projection(self, hidden: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Take the values from the key projection, or keys and values from an earlier layer."""
        head_dim = self._own.head_dim
        mixed, _ = self.linear_qkv(hidden)
        heads = mixed.unflatten(-1, (self.num_query_groups_per_partition, -1, head_dim))
        if self._key_source is not None:
            # The keys are not rotated yet, but both layers have the same rotary embedding.
            key, value = self._sequences.shared_keys[self._key_source]
            return self.q_layernorm(heads.flatten(2, 3)), key, value
        query, key = heads[..., :-1, :].flatten(2, 3), heads[..., -1, :]
        return self.q_layernorm(query), self.k_layernorm(key), key

    def _positions(self, query: Tensor) -> Tensor:
        if (positions_T := self._sequences.position_ids_T) is not None:
            return positions_T
        return zigzag_positions(len(query), self.pg_collection.cp, query.device)

    def _drop_prefix_copies(self, _core: torch.nn.Module, _inputs: Any, attended: Tensor) -> Tensor:
        return self._sequences.reduced(attended)


def _with_projections(
    submodules: attention.SelfAttentionSubmodules, own: ModelSpec
) -> attention.SelfAttentionSubmodules:
    """Make the fused projection smaller by the keys and values that this layer does not compute."""
    if not (missing := (3 - len(projections(own))) * own.num_kv_heads * own.head_dim):
        return submodules

    def linear_qkv(num_inputs: int, num_outputs: int, **kwargs: Any) -> Any:
        return submodules.linear_qkv(num_inputs, num_outputs - missing, **kwargs)

    return replace(submodules, linear_qkv=linear_qkv)
