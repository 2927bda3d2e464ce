"""Self-attention with the features that Megatron lacks, for both CPUs and GPUs.

Shape legend: S tokens, B batch, H query heads and G key/value heads of this rank, D head size.
"""

from dataclasses import replace
from typing import Any

import torch
from megatron.core.transformer import attention
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import projections
from megadistill.models.image_attention import attend_within_images
from megadistill.models.megatron.layers.attention import zigzag_positions
from megadistill.models.megatron.layers.norms import JointNorm, without_weight
from megadistill.models.megatron.layers.rotary import rotate, scale_rotated
from megadistill.models.megatron.layers.sequences import Sequences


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
        self._key_source = model.key_source(layer) if own.mixer == "shared_keys" else None
        if self._key_source is not None:
            self.k_layernorm: Any = None
        self._lends_keys = any(
            other.mixer == "shared_keys" and model.key_source(number) == layer
            for number, other in enumerate(model.layers)
        )
        rotary = self._rotary = model.attention[layer].rotary
        self._frequencies = None
        """This layer's part of the model's concatenated frequencies, if there are several."""
        if rotary and len(model.rotaries) > 1:
            first = sum(other.dim // 2 for other in model.rotaries[: model.rotaries.index(rotary)])
            self._frequencies = slice(first, first + rotary.dim // 2)
        self._window = model.attention[layer].window
        self._query_growth = model.attention[layer].query_growth
        self.query_norm = self.key_norm = None
        if model.joint_qk_norm:
            sizes = (self.query_projection_size, self.kv_projection_size)
            self.query_norm, self.key_norm = (
                JointNorm(size, self.config, self.tp_group, self.linear_qkv.weight.device)
                for size in sizes
            )
        if model.attention_sinks:  # Transformer Engine makes them fp32, and marks them as copies.
            sinks_H = self.core_attention.softmax_offset
            sinks_H.data = sinks_H.data.to(self.config.params_dtype)
            sinks_H.tensor_model_parallel = True

    def forward(
        self,
        hidden: Tensor,
        *,
        rotary_pos_emb: Tensor | None,
        packed_seq_params: Sequences | None,
        **unused: Any,  # Megatron also passes its options for inference.
    ) -> tuple[Tensor, Tensor | None]:
        """Attend, given each token's angles. Return the output and any bias that it still lacks."""
        sequences = packed_seq_params or Sequences()
        query, key, value, *gate = self._project(hidden, sequences)
        if growth := self._query_growth:
            periods_S = self._positions(query, sequences) // growth.period
            factors_S = 1 + growth.beta * torch.log1p(periods_S)
            query = query * factors_S.to(query.dtype)[:, None, None, None]
        if self._rotary and (angles := rotary_pos_emb) is not None:
            if self._frequencies is not None:
                angles = torch.unflatten(angles, -1, (2, -1))[..., self._frequencies].flatten(-2)
            query, key = rotate(query, angles, self.config), rotate(key, angles, self.config)
        attended = sequences.attend(self.core_attention, query, key, value)
        if sequences.image_blocks:
            attended = attend_within_images(
                attended.view(len(query), -1, query.size(-1)),
                query[:, 0],
                sequences.expanded(key)[:, 0],
                sequences.expanded(value)[:, 0],
                sequences.image_blocks,
                scale=self.config.softmax_scale,
                window=self._window,
            ).view_as(attended)
        if gate:
            attended = self._apply_output_gate(attended, *gate)
        result: tuple[Tensor, Tensor | None] = self.linear_proj(attended)
        return result

    def _project(self, hidden: Tensor, sequences: Sequences) -> tuple[Tensor, ...]:
        """Return the normalized queries, keys and values, and any output gate."""
        own = self._own
        gate: list[Tensor] = []
        if own.mixer == "attention":
            query, key, value, *gate = self.get_query_key_value_tensors(
                hidden, output_gate=own.output_gate
            )
        else:
            query, key, value = self._without_value_projection(hidden, sequences)
        if own.value_norm and self._key_source is None:
            value = without_weight(value, self.config)
        if self._lends_keys:
            sequences.shared_keys[self.layer_number - 1] = key, value
        if own.weightless_qk_norm:
            query, key = without_weight(query, self.config), without_weight(key, self.config)
        if self.query_norm is not None and self.key_norm is not None:
            query, key = self.query_norm(query), self.key_norm(key)
        return scale_rotated(query, self._rotary) if self._rotary else query, key, value, *gate

    def _without_value_projection(
        self, hidden: Tensor, sequences: Sequences
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Take the values from the key projection, or keys and values from an earlier layer."""
        head_dim = self._own.head_dim
        mixed, _ = self.linear_qkv(hidden)
        heads = mixed.unflatten(-1, (self.num_query_groups_per_partition, -1, head_dim))
        if self._key_source is not None:
            # The keys are not rotated yet, but both layers have the same rotary embedding.
            key, value = sequences.shared_keys[self._key_source]
            return self.q_layernorm(heads.flatten(2, 3)), key, value
        query, key = heads[..., :-1, :].flatten(2, 3), heads[..., -1, :]
        return self.q_layernorm(query), self.k_layernorm(key), key

    def _positions(self, query: Tensor, sequences: Sequences) -> Tensor:
        if sequences.position_ids_T is not None:
            return sequences.position_ids_T
        return zigzag_positions(len(query), self.pg_collection.cp, query.device)


def _with_projections(
    submodules: attention.SelfAttentionSubmodules, own: ModelSpec
) -> attention.SelfAttentionSubmodules:
    """Make the fused projection smaller by the keys and values that this layer does not compute."""
    if not (missing := (3 - len(projections(own))) * own.num_kv_heads * own.head_dim):
        return submodules

    def linear_qkv(num_inputs: int, num_outputs: int, **kwargs: Any) -> Any:
        return submodules.linear_qkv(num_inputs, num_outputs - missing, **kwargs)

    return replace(submodules, linear_qkv=linear_qkv)
