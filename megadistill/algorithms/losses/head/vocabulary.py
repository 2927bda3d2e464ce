"""One rank's shard of the LM head, and the settings for sweeping over it in chunks of tokens.

Shape suffixes in this package: T tokens (rows), C rows of one chunk, B rows of one block, D hidden
size, V vocabulary rows of this rank, K token IDs per row, R ranks of the group.
"""

import math
from dataclasses import dataclass, replace
from typing import Literal

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroup

# Elements in one chunk of logits. Every chunk reads and writes the whole fp32 weight gradient, so
# larger chunks are faster, up to the memory limit (2048 rows of Qwen3's vocabulary take 1.2 GB).
CHUNK_ELEMENTS_CPU = 24 * 2**20
CHUNK_ELEMENTS_GPU = 304 * 2**20
CHUNK_ROW_MULTIPLE = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class VocabularyHead:
    """A shard of the LM head, `logits = hidden @ weight.T`, with its sweep settings."""

    weight_VD: Tensor
    """This rank's rows. Shards are in rank order, and global rows past `vocab_size` are padding."""
    vocab_size: int
    """Number of real rows over all ranks. Padding rows get probability zero and no gradient."""
    group: ProcessGroup | None = None
    """The tensor-parallel group, or None if this rank holds every row. Each rank returns its
    partial hidden gradient, which Megatron's copy-to-tensor-parallel region sums.
    """
    chunk_tokens: int | None = None
    """Rows per chunk of logits. None chooses it from the shard's size and device."""
    backend: Literal["auto", "torch", "triton"] = "auto"
    """`auto` selects triton on a GPU if it is installed, and torch otherwise."""
    accumulate_into_main_grad: bool = False
    """Add the fp32 weight gradient to `weight_VD.main_grad` instead of returning it. One-pass
    losses do so during forward, so their upstream gradient in backward must be 1."""
    soft_cap: float | None = None
    """If set, the logits are `soft_cap * tanh(logits / soft_cap)`, before any temperature."""

    def __post_init__(self) -> None:
        if self.weight_VD.dim() != 2:
            raise ValueError(
                f"weight_VD must be 2-D [rows, D], found {tuple(self.weight_VD.shape)}"
            )
        if not self.weight_VD.is_floating_point():
            raise ValueError(f"weight_VD must be a float tensor, found {self.weight_VD.dtype}")
        num_rows = self.weight_VD.shape[0] * self.num_ranks
        if not 0 < self.vocab_size <= num_rows:
            raise ValueError(
                f"vocab_size must be in 1..{num_rows} (the rows of all ranks), "
                f"found {self.vocab_size}"
            )
        if self.soft_cap is not None and not 0 < self.soft_cap < math.inf:
            raise ValueError(f"soft_cap must be positive and finite, found {self.soft_cap}")
        if self.chunk_tokens is not None and self.chunk_tokens < 1:
            raise ValueError(f"chunk_tokens must be at least 1, found {self.chunk_tokens}")

    @property
    def num_ranks(self) -> int:
        """Number of ranks that share the vocabulary."""
        return 1 if self.group is None else dist.get_world_size(self.group)

    @property
    def offset(self) -> int:
        """Global ID of this rank's first row."""
        rank = 0 if self.group is None else dist.get_rank(self.group)
        return rank * self.weight_VD.shape[0]

    @property
    def num_true_rows(self) -> int:
        """Number of non-padding rows in this shard, which may be zero."""
        return min(max(self.vocab_size - self.offset, 0), self.weight_VD.shape[0])

    @property
    def true_weight(self) -> Tensor:
        """This shard without padding, detached because the sweeps compute gradients manually."""
        return self.weight_VD.detach()[: self.num_true_rows]

    @property
    def compute_dtype(self) -> torch.dtype:
        """The dtype of logits and statistics: float64 for a float64 head, otherwise float32."""
        return torch.float64 if self.weight_VD.dtype == torch.float64 else torch.float32

    def for_teacher(self, weight_VD: Tensor, soft_cap: float | None) -> VocabularyHead:
        """Return the head of a teacher with this vocabulary, and bring its weight to the device."""
        return replace(
            self,
            weight_VD=weight_VD.to(self.weight_VD.device, non_blocking=True),
            soft_cap=soft_cap,
            accumulate_into_main_grad=False,
        )

    def chunks(self, num_tokens: int, *, num_heads: int = 1) -> list[slice]:
        """Split the rows into chunks for a sweep that holds the logits of `num_heads` heads."""
        size = self.chunk_tokens
        if size is None:
            elements = CHUNK_ELEMENTS_GPU if self.weight_VD.is_cuda else CHUNK_ELEMENTS_CPU
            num_heads += self.soft_cap is not None  # The cap's slopes take a buffer too.
            # Use the padded size, which is equal on all ranks, so that their collectives match.
            max_rows = max(elements // num_heads // self.weight_VD.shape[0], CHUNK_ROW_MULTIPLE)
            # Make the chunks about equal, because a short last chunk would be inefficient.
            even = math.ceil(num_tokens / math.ceil(num_tokens / max_rows))
            size = math.ceil(even / CHUNK_ROW_MULTIPLE) * CHUNK_ROW_MULTIPLE
        return [slice(s, min(s + size, num_tokens)) for s in range(0, num_tokens, size)]
