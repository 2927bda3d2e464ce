"""Tensor layouts: how Hugging Face tensors are fused for Megatron and sharded across ranks.

All transformations are bitwise exact in both directions.

Shape legend: V vocabulary, H hidden size, Q = heads * head_dim, K = kv_heads * head_dim, A = Q + 2
K, F MLP intermediate size, G = 2 F.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from megadistill.models.architectures.model_spec import MambaSpec, ModelSpec
from megadistill.models.architectures.shapes import projections


@dataclass(frozen=True, slots=True)
class Replicated:
    """A tensor that is identical on every rank. This is also the base class of all layouts."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        """Combine Hugging Face tensors into the full Megatron tensor."""
        return parts[0]

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Invert `merge`, dropping any vocabulary padding."""
        return (full,)

    def shard(self, full: torch.Tensor, tp: int, rank: int) -> torch.Tensor:
        """Return the shard of tensor-parallel rank `rank` of `tp`. It may be a view."""
        return full

    def unshard(self, shards: Sequence[torch.Tensor]) -> torch.Tensor:
        """Invert `shard`, given all ranks' shards in order. Vocabulary padding is kept."""
        return shards[0]


@dataclass(frozen=True, slots=True)
class Sharded(Replicated):
    """A tensor split into equal shards along `dim`."""

    dim: int = 0

    def shard(self, full: torch.Tensor, tp: int, rank: int) -> torch.Tensor:
        return _piece(full, tp, rank, self.dim)

    def unshard(self, shards: Sequence[torch.Tensor]) -> torch.Tensor:
        return torch.cat(tuple(shards), self.dim)


@dataclass(frozen=True, slots=True)
class VocabularySharded(Sharded):
    """A [V, H] matrix, zero-padded to a multiple of the number of ranks and split along V."""

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (full[: spec.vocab_size],)

    def shard(self, full: torch.Tensor, tp: int, rank: int) -> torch.Tensor:
        rows = -(-full.shape[0] // tp)
        piece = full[rank * rows : (rank + 1) * rows]
        if missing := rows - piece.shape[0]:
            piece = torch.cat([piece, piece.new_zeros(missing, full.shape[1])])
        return piece


@dataclass(frozen=True, slots=True)
class QueryKeyValue(Sharded):
    """Query [Q, ...], key [K, ...] and value [K, ...], interleaved by KV head in that order.

    A layer may lack the value, or both the key and the value.
    """

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        groups = [part.reshape(spec.num_kv_heads, -1, *part.shape[1:]) for part in parts]
        return torch.cat(groups, 1).flatten(0, 1)

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        queries = spec.num_heads // spec.num_kv_heads * spec.head_dim
        groups = full.reshape(spec.num_kv_heads, -1, *full.shape[1:])
        queries *= 2 if spec.output_gate else 1
        boundaries = (queries, queries + spec.head_dim)[: len(projections(spec)) - 1]
        return tuple(piece.flatten(0, 1) for piece in groups.tensor_split(boundaries, 1))


@dataclass(frozen=True, slots=True)
class GatedQueryKeyValue(QueryKeyValue):
    """Like `QueryKeyValue`, for a query tensor [2 Q, ...] in which each head has a gate after it.

    Megatron puts all the queries of a KV head before their gates.
    """

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        by_head = torch.unflatten(parts[0], 0, (spec.num_kv_heads, -1, 2, spec.head_dim))
        return QueryKeyValue.merge(self, spec, [by_head.transpose(1, 2).flatten(0, 3), *parts[1:]])

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        queries, *others = QueryKeyValue.split(self, spec, full)
        by_kind = torch.unflatten(queries, 0, (spec.num_kv_heads, 2, -1, spec.head_dim))
        return by_kind.transpose(1, 2).flatten(0, 3), *others


@dataclass(frozen=True, slots=True)
class QueryGateKeyValue(QueryKeyValue):
    """Like `QueryKeyValue`, with an output gate [Q, ...] as a tensor after the query."""

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        gated_queries, *others = QueryKeyValue.split(self, spec, full)
        halves = torch.unflatten(gated_queries, 0, (spec.num_kv_heads, 2, -1)).unbind(1)
        return *(half.flatten(0, 1) for half in halves), *others


@dataclass(frozen=True, slots=True)
class MambaRows(Sharded):
    """Mamba-2's fused projection or convolution, with its sections interleaved by group."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        assert spec.mamba is not None
        sections = torch.split(parts[0], self._sizes(spec.mamba, parts[0]))
        return _interleaved(sections, spec.mamba.num_groups)

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        assert spec.mamba is not None
        return (torch.cat(_sections(full, self._sizes(spec.mamba, full), spec.mamba.num_groups)),)

    def _sizes(self, mamba: MambaSpec, tensor: torch.Tensor) -> list[int]:
        return [*(mamba.input_sizes if len(tensor) == sum(mamba.input_sizes) else mamba.conv_sizes)]


@dataclass(frozen=True, slots=True)
class MambaConvolution(MambaRows):
    """Like `MambaRows`, without the middle dimension of a depthwise convolution's weight."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return MambaRows.merge(self, spec, [parts[0].flatten(1)])

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (MambaRows.split(self, spec, full)[0][:, None],)


@dataclass(frozen=True, slots=True)
class DeltaNetRows(Sharded):
    """Gated DeltaNet's fused query, key and value, interleaved by key head.

    Any further tensors (the output gate, the update rate and the decay) follow in the same way.
    """

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        assert spec.delta_net is not None
        sections = [*torch.split(parts[0], list(spec.delta_net.qkv_sizes)), *parts[1:]]
        return _interleaved(sections, spec.delta_net.num_key_heads)

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        assert spec.delta_net is not None
        sizes = spec.delta_net.input_sizes
        sizes = sizes if len(full) == sum(sizes) else spec.delta_net.qkv_sizes
        sections = _sections(full, sizes, spec.delta_net.num_key_heads)
        return torch.cat(sections[:3]), *sections[3:]


@dataclass(frozen=True, slots=True)
class DeltaNetConvolution(DeltaNetRows):
    """Like `DeltaNetRows`, without the middle dimension of a depthwise convolution's weight."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return DeltaNetRows.merge(self, spec, [parts[0].flatten(1)])

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (DeltaNetRows.split(self, spec, full)[0][:, None],)


@dataclass(frozen=True, slots=True)
class FusedQueryKeyValue(QueryKeyValue):
    """Like `QueryKeyValue`, for one Hugging Face tensor [A, ...] that concatenates Q, K and V."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        keys = spec.num_kv_heads * spec.head_dim
        sizes = [spec.num_heads * spec.head_dim, keys, keys]
        return QueryKeyValue.merge(self, spec, torch.split(parts[0], sizes))

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (torch.cat(QueryKeyValue.split(self, spec, full)),)


@dataclass(frozen=True, slots=True)
class GateUp(Replicated):
    """Gate [F, H] and up [F, H], concatenated. Each rank concatenates its shards of both."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return torch.cat(tuple(parts))

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return full.chunk(2)

    def shard(self, full: torch.Tensor, tp: int, rank: int) -> torch.Tensor:
        if tp == 1:
            return full
        return torch.cat([_piece(half, tp, rank, 0) for half in full.chunk(2)])

    def unshard(self, shards: Sequence[torch.Tensor]) -> torch.Tensor:
        gates, ups = zip(*(shard.chunk(2) for shard in shards), strict=True)
        return torch.cat([*gates, *ups])


@dataclass(frozen=True, slots=True)
class FusedGateUp(GateUp):
    """Like `GateUp`, for one Hugging Face tensor [G, H] that concatenates gate and up."""

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (full,)


@dataclass(frozen=True, slots=True)
class Transposed(Replicated):
    """An expert's matrix, which the Hugging Face model stores as [inputs, outputs]."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return parts[0].t()

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (full.t().contiguous(),)


@dataclass(frozen=True, slots=True)
class InterleavedGateUp(Replicated):
    """Like `Transposed`, for a matrix or bias whose outputs alternate between gate and up."""

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        rows = parts[0].t()
        return torch.cat([rows[0::2], rows[1::2]])

    def split(self, spec: ModelSpec, full: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (_interleaved(full.chunk(2), len(full) // 2).t().contiguous(),)


def _interleaved(sections: Sequence[torch.Tensor], num_groups: int) -> torch.Tensor:
    """Divide each section's rows into groups, and put the rows of each group together."""
    groups = [torch.unflatten(section, 0, (num_groups, -1)) for section in sections]
    return torch.cat(groups, 1).flatten(0, 1)


def _sections(full: torch.Tensor, sizes: Sequence[int], num_groups: int) -> list[torch.Tensor]:
    """Invert `_interleaved`, given the sections' numbers of rows."""
    groups = torch.unflatten(full, 0, (num_groups, -1))
    return [one.flatten(0, 1) for one in torch.split(groups, [n // num_groups for n in sizes], 1)]


def _piece(full: torch.Tensor, tp: int, rank: int, dim: int) -> torch.Tensor:
    size = full.shape[dim] // tp
    return full.narrow(dim, rank * size, size)
