"""Multi-head latent attention (arXiv:2405.04434), for both CPUs and GPUs.

It has the parameters of Megatron's `MLASelfAttention`, and on GPUs the same Transformer Engine
layers. That class rotates only whole sequences, so it could not share their prefixes.

Shape legend: S tokens, B batch, H heads of this rank, D head size, R rotated channels.
"""

from typing import Any

import torch
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    gather_from_sequence_parallel_region,
)
from megatron.core.transformer.enums import AttnMaskType
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.layers.configs import changed
from megadistill.models.megatron.layers.linears import Modules
from megadistill.models.megatron.layers.rotary import rotate, scale_rotated
from megadistill.models.megatron.layers.sequences import Sequences


class LatentAttention(MegatronModule):  # type: ignore[misc]
    """Attention with compressed keys and values. Only the up-projections are sharded."""

    def __init__(
        self,
        config: TransformerConfig,
        submodules: Modules,
        *,
        model: ModelSpec,
        core: Any,
        layer_number: int,
        pg_collection: ProcessGroupCollection,
        **unused: Any,  # Megatron also passes the layer's name.
    ) -> None:
        super().__init__(config)
        assert model.latent is not None
        self.tp_group = group = pg_collection.tp
        self._latent = latent = model.latent
        self._num_heads = model.num_heads // group.size()
        (self._rotary,) = model.rotaries
        hidden = model.hidden_size
        queries = model.num_heads * model.head_dim
        inner = changed(config, layernorm_epsilon=latent.norm_eps)
        if latent.query_rank:
            self.linear_q_down_proj = submodules.duplicated(
                hidden, latent.query_rank, config, group
            )
            self.linear_q_up_proj = submodules.norm_and_column_parallel(
                latent.query_rank, queries, inner, group
            )
        else:
            self.linear_q_proj = submodules.column_parallel(hidden, queries, config, group)
        compressed = latent.kv_rank + latent.rotary_dim
        expanded = model.num_heads * (model.head_dim - latent.rotary_dim + latent.value_dim)
        self.linear_kv_down_proj = submodules.duplicated(hidden, compressed, config, group)
        self.linear_kv_up_proj = submodules.norm_and_column_parallel(
            latent.kv_rank, expanded, inner, group
        )
        self.core_attention = core(
            config=config,
            layer_number=layer_number,
            attn_mask_type=AttnMaskType.causal,
            attention_type="self",
            softmax_scale=model.softmax_scale,
            k_channels=model.head_dim,
            v_channels=latent.value_dim,
            pg_collection=pg_collection,
        )
        values = model.num_heads * latent.value_dim
        self.linear_proj = submodules.row_parallel(values, hidden, config, group)

    def forward(
        self,
        hidden: Tensor,
        *,
        rotary_pos_emb: Tensor,
        packed_seq_params: Sequences | None,
        **unused: Any,  # Megatron also passes its options for inference.
    ) -> tuple[Tensor, Tensor | None]:
        """Attend, given each token's angles, and return the output and no bias."""
        query = scale_rotated(self._queries(hidden), self._rotary)
        query = rotate(query, rotary_pos_emb, self.config)
        key, value = self._keys_and_values(hidden, rotary_pos_emb)
        attended = (packed_seq_params or Sequences()).attend(self.core_attention, query, key, value)
        result: tuple[Tensor, Tensor | None] = self.linear_proj(attended)
        return result

    def _queries(self, hidden: Tensor) -> Tensor:
        """Return `[S, B, H, D]`, with the channels that will be rotated first."""
        if self._latent.query_rank:
            query, _ = self.linear_q_up_proj(self.linear_q_down_proj(hidden)[0])
        else:
            query, _ = self.linear_q_proj(hidden)
        heads = query.unflatten(-1, (self._num_heads, -1))
        plain, paired = heads.tensor_split([-self._latent.rotary_dim], -1)
        return torch.cat([_in_halves(paired), plain], -1)

    def _keys_and_values(self, hidden: Tensor, angles: Tensor) -> tuple[Tensor, Tensor]:
        """Return the rotated keys, with their channels in the queries' order, and the values."""
        compressed, _ = self.linear_kv_down_proj(hidden)
        compressed, paired_SBR = compressed.tensor_split([self._latent.kv_rank], -1)
        # Every rank's heads use this part of the keys, so its gradient is summed over the ranks.
        is_scattered = self.config.sequence_parallel
        share = (
            gather_from_sequence_parallel_region
            if is_scattered
            else copy_to_tensor_model_parallel_region
        )
        rotated = share(_in_halves(paired_SBR), group=self.tp_group)[:, :, None]
        rotated = rotate(rotated, angles, self.config).expand(-1, -1, self._num_heads, -1)
        expanded, _ = self.linear_kv_up_proj(compressed.contiguous())
        heads = expanded.unflatten(-1, (self._num_heads, -1))
        plain, value = heads.tensor_split([-self._latent.value_dim], -1)
        return torch.cat([rotated, plain], -1), value.contiguous()


def _in_halves(paired: Tensor) -> Tensor:
    """Reorder channels that rotate in adjacent pairs into the two halves that `rotate` pairs."""
    return torch.cat([paired[..., 0::2], paired[..., 1::2]], -1)
