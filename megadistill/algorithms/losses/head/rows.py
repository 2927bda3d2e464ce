"""Row statistics of vocabulary-sharded logits: softmax normalizer, entropy, gather and top-K.

A row's normalizer is kept as the pair (maximum, log sum exp(z - maximum)). Log-probs computed as
`(z - maximum) - log_sum` stay accurate for huge logits, whereas `z - logsumexp` would not.
"""

from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroup

from megadistill.algorithms.losses.head.vocabulary import VocabularyHead

# Top-K first searches the maxima of groups of this many logits.
TOP_K_GROUP = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class RowStatistics:
    """Per-row softmax statistics, over one rank's shard or over the whole vocabulary."""

    maximum_C: Tensor
    sum_exp_C: Tensor
    """Sum of exp(z - maximum)."""
    sum_shifted_C: Tensor | None = None
    """Sum of exp(z - maximum) (z - maximum), for the entropy."""

    @property
    def log_sum(self) -> Tensor:
        """The log of `sum_exp_C`. Log-probs are (z - maximum) - log_sum."""
        return self.sum_exp_C.log()

    def rows(self, rows: slice) -> RowStatistics:
        """Return the statistics of a slice of rows, without the entropy sum."""
        return RowStatistics(maximum_C=self.maximum_C[rows], sum_exp_C=self.sum_exp_C[rows])

    def logprobs(self, logits_CK: Tensor) -> Tensor:
        """Convert logits `[C, K]` to log-probs."""
        return logits_CK - self.maximum_C[:, None] - self.log_sum[:, None]

    @property
    def entropy(self) -> Tensor:
        """The entropy of the softmax, in nats."""
        assert self.sum_shifted_C is not None
        return self.log_sum - self.sum_shifted_C / self.sum_exp_C


def join(parts: list[RowStatistics]) -> RowStatistics:
    """Concatenate the statistics of consecutive rows."""
    shifted = [part.sum_shifted_C for part in parts if part.sum_shifted_C is not None]
    return RowStatistics(
        maximum_C=torch.cat([part.maximum_C for part in parts]),
        sum_exp_C=torch.cat([part.sum_exp_C for part in parts]),
        sum_shifted_C=torch.cat(shifted) if shifted else None,
    )


def gather_ranks(rows: Tensor, group: ProcessGroup) -> Tensor:
    """All-gather a small tensor, stacking the ranks along a new first dimension."""
    parts = [torch.empty_like(rows) for _ in range(dist.get_world_size(group))]
    dist.all_gather(parts, rows.contiguous(), group=group)
    return torch.stack(parts)


def sum_ranks(rows: Tensor, group: ProcessGroup | None) -> Tensor:
    """All-reduce in place. Does nothing without a group."""
    if group is not None:
        dist.all_reduce(rows, group=group)
    return rows


def combine(local: RowStatistics, group: ProcessGroup | None) -> RowStatistics:
    """Combine every rank's statistics: one all-gather of three numbers per row."""
    if group is None:
        return local
    shifted = local.sum_shifted_C if local.sum_shifted_C is not None else local.sum_exp_C
    packed = torch.stack((local.maximum_C, local.sum_exp_C, shifted), -1)
    maxima_RC, sums_RC, shifted_RC = gather_ranks(packed, group).unbind(-1)
    maximum_C = maxima_RC.amax(0)
    below_RC = maxima_RC - maximum_C
    scale_RC = below_RC.exp()
    total = None
    if local.sum_shifted_C is not None:
        total = (scale_RC * (shifted_RC + below_RC * sums_RC)).sum(0)
    return RowStatistics(
        maximum_C=maximum_C, sum_exp_C=(scale_RC * sums_RC).sum(0), sum_shifted_C=total
    )


def locate(head: VocabularyHead, ids_CK: Tensor) -> tuple[Tensor, Tensor]:
    """Map global token IDs to columns of this rank's tile, with a mask of the IDs that it owns.

    Other ranks' IDs get column 0, so the result can index any non-empty tile.
    """
    columns_CK = ids_CK - head.offset
    owned_CK = (columns_CK >= 0) & (columns_CK < head.num_true_rows)
    return columns_CK.masked_fill(~owned_CK, 0), owned_CK


def pick(head: VocabularyHead, logits_CV: Tensor, ids_CK: Tensor) -> Tensor:
    """Gather logits at global token IDs, with 0 for other ranks' IDs. Sum the result over ranks."""
    if logits_CV.shape[1] == 0:
        return logits_CV.new_zeros(ids_CK.shape)
    columns_CK, owned_CK = locate(head, ids_CK)
    return logits_CV.gather(1, columns_CK).masked_fill(~owned_CK, 0.0)


def place(head: VocabularyHead, tile_CV: Tensor, ids_CK: Tensor, entries_CK: Tensor) -> None:
    """Overwrite the tile at the IDs that this rank owns. Repeated IDs must have equal entries."""
    columns_CK, owned_CK = locate(head, ids_CK)
    rows_N, positions_N = owned_CK.nonzero(as_tuple=True)
    tile_CV[rows_N, columns_CK[rows_N, positions_N]] = entries_CK[rows_N, positions_N].to(
        tile_CV.dtype
    )


def largest(logits_CV: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the exact top-K logits and their columns, in descending order.

    Up to ties, the top K are in the K groups with the largest maxima, or in the leftover columns.
    So one read of all logits is followed by a search in only K groups.
    """
    num_groups, rest = divmod(logits_CV.shape[1], TOP_K_GROUP)
    if num_groups <= k:
        values_CK, columns_CK = logits_CV.topk(k, -1)
        return values_CK, columns_CK
    num_grouped = num_groups * TOP_K_GROUP
    grouped_CGN = logits_CV[:, :num_grouped].view(-1, num_groups, TOP_K_GROUP)
    groups_CK = grouped_CGN.amax(-1).topk(k, -1, sorted=False).indices
    # Gather whole groups with an expanded index; a per-column one would outweigh the logits.
    chosen_CN = grouped_CGN.gather(1, groups_CK[:, :, None].expand(-1, -1, TOP_K_GROUP)).flatten(1)
    if rest:
        chosen_CN = torch.cat((chosen_CN, logits_CV[:, num_grouped:]), -1)
    values_CK, positions_CK = chosen_CN.topk(k, -1)
    starts_CK = groups_CK.gather(1, (positions_CK // TOP_K_GROUP).clamp(max=k - 1)) * TOP_K_GROUP
    behind_CK = positions_CK - k * TOP_K_GROUP  # Non-negative in the leftover columns.
    columns_CK = torch.where(
        behind_CK < 0, starts_CK + positions_CK % TOP_K_GROUP, behind_CK + num_grouped
    )
    return values_CK, columns_CK
