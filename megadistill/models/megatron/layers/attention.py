"""Causal grouped-query attention in plain PyTorch, with packing, sinks and context parallelism.

Megatron-Core's own PyTorch attention supports neither packed sequences nor context parallelism.

Shape legend: S local tokens of a sequence, B batch, H query heads and G key/value heads of this
rank, D head size, T packed tokens.
"""

import math
from collections.abc import Mapping
from typing import Any

import torch
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.utils import is_layer_window_attention
from torch import Tensor
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from megadistill.models.megatron.layers.norms import ShardedParameters, new_parameter

KERNELS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]
"""All but cuDNN's, whose backward pass can return NaN if there is a mask (pytorch#196678)."""
QUERY_BLOCK = 1024
"""The number of queries that attend under a mask in one call on a GPU."""
ALIGNMENT = 8
"""The kernels with linear memory need head sizes that are a multiple of this."""


def gather_zigzag(local_SBGD: Tensor, group: torch.distributed.ProcessGroup) -> Tensor:
    """Gather the full sequence from a context-parallel group, in its natural order.

    Rank r of n holds chunks r and 2n-1-r of 2n, which balances the work of causal attention. The
    backward pass sums each chunk's gradient over the ranks and returns it to the owner.
    """
    num_ranks = group.size()
    gathered = gather_from_sequence_parallel_region(local_SBGD.contiguous(), group=group)
    pieces = [piece.chunk(2) for piece in gathered.chunk(num_ranks)]
    return torch.cat([early for early, _ in pieces] + [late for _, late in reversed(pieces)])


def zigzag_positions(
    num_tokens: int, group: torch.distributed.ProcessGroup, device: torch.device
) -> Tensor:
    """Return the positions in the full sequence of this context-parallel rank's `num_tokens`."""
    chunks = torch.arange(num_tokens * group.size(), device=device).view(2 * group.size(), -1)
    return torch.cat([chunks[group.rank()], chunks[-1 - group.rank()]])


class CoreAttention(ShardedParameters, torch.nn.Module):
    """Scaled dot-product attention with the interface of Megatron's core attention."""

    axes: Mapping[str, int] = {"softmax_offset": 0}

    def __init__(
        self,
        config: TransformerConfig,
        softmax_scale: float | None = None,
        pg_collection: ProcessGroupCollection | None = None,
        *,
        layer_number: int,
        **layer: Any,  # Megatron also passes the mask type and similar options.
    ) -> None:
        super().__init__()
        if config.attention_dropout:
            raise ValueError(f"attention_dropout: found {config.attention_dropout}, expected 0")
        self.scale = softmax_scale or 1.0 / math.sqrt(config.kv_channels)
        self.window: int | None = None
        if is_layer_window_attention(
            config.window_size, config.window_attn_skip_freq, layer_number
        ):
            self.window = config.window_size[0] + 1
        groups = pg_collection or ProcessGroupCollection.use_mpu_process_groups(["tp", "cp"])
        self.cp_group = groups.cp
        self.tp_group = groups.tp
        self.softmax_offset = None
        """Each head's sink, under the name that Transformer Engine gives it."""
        if config.softmax_type == "learnable":
            num_heads = config.num_attention_heads // groups.tp.size()
            self.softmax_offset = new_parameter(config, num_heads)

    def forward(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attention_mask: Tensor | None,
        packed_seq_params: PackedSeqParams | None = None,
        **unused: Any,  # The mask type is always causal, and there is never a bias.
    ) -> Tensor:
        """Attend from queries `[S, B, H, D]` to keys and values `[S, B, G, D]`.

        Returns `[S, B, H D]`, or `[T, H D]` for packed queries `[T, H, D]`. `attention_mask` is
        ignored, because attention is always causal within each sequence. If a packed sequence has
        fewer queries than keys, they are those of its last tokens.
        """
        if packed_seq_params is not None:
            return self._packed(query, key, value, packed_seq_params)
        if self.cp_group.size() > 1:
            return self._context_parallel(query, key, value)
        return self._sequence(query, key, value)

    def _packed(
        self, query_THD: Tensor, key_TGD: Tensor, value_TGD: Tensor, packed: PackedSeqParams
    ) -> Tensor:
        lengths = packed.cu_seqlens_kv.diff().tolist()
        sequences = zip(
            torch.split(query_THD[:, None], packed.cu_seqlens_q.diff().tolist()),
            torch.split(key_TGD[:, None], lengths),
            torch.split(value_TGD[:, None], lengths),
            strict=True,
        )
        return torch.cat([self._sequence(q, k, v) for q, k, v in sequences]).squeeze(1)

    def _context_parallel(self, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        key, value = gather_zigzag(key, self.cp_group), gather_zigzag(value, self.cp_group)
        positions = torch.arange(key.size(0), device=key.device)
        local_positions = zigzag_positions(query.size(0), self.cp_group, key.device)
        return self._attend(query, key, value, self._visible(local_positions, positions))

    def _sequence(self, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Attend from the last tokens of a sequence, or from all, to the full sequence.

        On a GPU, each block of queries gets only the keys of its sliding windows. One mask for the
        whole sequence would keep 2 GiB per layer for the backward pass at 32K tokens.
        """
        length = key.size(0)
        skipped = length - query.size(0)
        # The causal kernel skips half of the scores, so it is faster even with some dummy queries.
        if (self.window is None or length <= self.window) and skipped <= query.size(0):
            return self._attend(_with_dummies(query, skipped), key, value, None)[skipped:]
        positions = torch.arange(length, device=query.device)
        block = QUERY_BLOCK if query.is_cuda else length
        outputs = []
        for start in range(skipped, length, block):
            columns = slice(max(start - (self.window or length) + 1, 0), start + block)
            mask = self._visible(positions[start : start + block], positions[columns])
            rows = query[start - skipped : start - skipped + block]
            outputs.append(self._attend(rows, key[columns], value[columns], mask))
        return torch.cat(outputs)

    def _visible(self, query_positions: Tensor, key_positions: Tensor) -> Tensor:
        """Return the boolean mask of the keys that each query may attend to."""
        visible = key_positions <= query_positions[:, None]
        if self.window is not None:
            visible &= key_positions > query_positions[:, None] - self.window
        return visible

    def _attend(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
        """Map `[S, B, H, D]` to `[S, B, H D]`, causally unless a mask (True: attend) is given.

        CPUs compute in fp32, because their backward kernel takes twice as long in bf16.
        """
        inputs = query, key, value
        if self.softmax_offset is not None:
            inputs = _with_sinks(*inputs, self.softmax_offset / self.scale, is_causal=mask is None)
            mask = None if mask is None else functional.pad(mask, (1, 0), value=True)
        size = max(t.size(-1) for t in inputs)  # The fused kernels need heads of equal size.
        q, k, v = (_widened(t, size).permute(1, 2, 0, 3) for t in inputs)
        if q.is_cuda:
            # The only fp32 kernel with linear memory does not support grouped queries.
            k, v = (t.repeat_interleave(q.size(1) // t.size(1), dim=1) for t in (k, v))
        else:
            q, k, v = q.float(), k.float(), v.float()
        with sdpa_kernel(KERNELS):
            out = functional.scaled_dot_product_attention(
                q,
                k,
                v,
                attn_mask=mask,
                is_causal=mask is None,
                scale=self.scale,
                enable_gqa=q.size(1) != k.size(1),
            )
        out = out[:, :, -query.size(0) :, : value.size(-1)]
        # Flatten to 2D for the reason given in `RMSNormColumnParallelLinear.forward`.
        rows = out.permute(2, 0, 1, 3).reshape(-1, out.size(1) * out.size(3)).to(value.dtype)
        return rows.view(query.size(0), query.size(1), -1)


def _with_sinks(
    query: Tensor, key: Tensor, value: Tensor, sinks_H: Tensor, *, is_causal: bool
) -> tuple[Tensor, Tensor, Tensor]:
    """Prepend a key with a zero value, whose product with each head's queries is that head's sink.

    The sinks get a channel of their own, so that the kernels with linear memory still apply.
    """
    size = query.size(-1)
    sinks_SBH1 = sinks_H[:, None].expand(*query.shape[:-1], 1)
    query = _widened(torch.cat([query, sinks_SBH1], -1), size + ALIGNMENT)
    key = _widened(key, size + ALIGNMENT)
    sink_key = torch.zeros_like(key[:1])
    sink_key[..., size] = 1
    return _with_dummies(query, is_causal), torch.cat([sink_key, key]), _with_dummies(value, 1)


def _with_dummies(x_SBHD: Tensor, count: int) -> Tensor:
    """Prepend `count` tokens of zeros."""
    return torch.cat([x_SBHD.new_zeros(int(count), *x_SBHD.shape[1:]), x_SBHD]) if count else x_SBHD


def _widened(x: Tensor, size: int) -> Tensor:
    return functional.pad(x, (0, size - x.size(-1))) if size > x.size(-1) else x
