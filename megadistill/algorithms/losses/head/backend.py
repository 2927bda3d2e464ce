"""The backend interface: the elementwise passes over a chunk of logits between the matmuls.

Every backend leaves the matmuls to the vendor library (MKL, oneDNN or cuBLAS). It implements the
passes over the [C, V] chunk, which are the only O(T V) work that no library provides.
"""

from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Literal, Protocol, cast

import torch
from torch import Tensor

from megadistill.algorithms.losses.head.rows import RowStatistics
from megadistill.algorithms.losses.head.vocabulary import VocabularyHead

if TYPE_CHECKING:
    from megadistill.algorithms.losses.head import torch_rows, triton_rows


@dataclass(frozen=True, slots=True, kw_only=True)
class Divergence:
    """A divergence between student S and teacher T. `overlap`, sum_v min(S, T), has no gradient."""

    name: Literal["forward_kl", "reverse_kl", "jsd", "overlap"]
    beta: float = 0.5
    """The teacher's weight in the JSD's mixture M: beta KL(T || M) + (1 - beta) KL(S || M)."""

    def __post_init__(self) -> None:
        if self.name == "jsd" and not 0.0 < self.beta < 1.0:
            raise ValueError(
                f"beta must be strictly between 0 and 1, found {self.beta}; "
                "use forward_kl or reverse_kl for the limits"
            )


class Backend(Protocol):
    """Operations on logits, which are fp32 (fp64 for an fp64 head), and on gradient tiles.

    A tile is the gradient with respect to one chunk of logits, in the dtype of the head's weight.
    """

    def make_tile(self, logits_CV: Tensor, dtype: torch.dtype) -> Tensor:
        """Return memory for a gradient tile, which may alias the logits."""

    def cap(self, logits_CV: Tensor, limit: float, slopes_CV: Tensor | None) -> None:
        """Replace z with `limit * tanh(z / limit)`, and write its derivative to the slopes."""

    def scale_tile(self, tile_CV: Tensor, slopes_CV: Tensor) -> None:
        """Multiply the tile by the slopes, in place."""

    def statistics(self, logits_CV: Tensor, *, with_entropy: bool) -> RowStatistics:
        """Compute the softmax statistics of this shard without modifying the logits."""

    def soften(
        self, logits_CV: Tensor, tile_CV: Tensor, head: VocabularyHead
    ) -> tuple[RowStatistics, Tensor]:
        """Write the softmax to the tile, up to a factor per row. This overwrites the logits.

        Returns the statistics over all of the head's ranks, and the row factors.
        """

    def softmax_tile(
        self, logits_CV: Tensor, tile_CV: Tensor, total: RowStatistics, scale_C: Tensor
    ) -> None:
        """Write `scale * softmax` to the tile from known statistics. This overwrites the logits."""

    def divergence(
        self,
        kind: Divergence,
        logits: tuple[Tensor, Tensor],
        tile_CV: Tensor | None,
        head: VocabularyHead,
    ) -> Tensor:
        """Compute each row's divergence from the student's and the teacher's logits.

        If a tile is given, the gradient with respect to the student's logits is written to it, and
        both logits may be overwritten.
        """


def backend_of(head: VocabularyHead) -> Backend:
    """Return the head's backend, resolving `auto` from its device."""
    name = head.backend
    if name == "auto":
        name = "triton" if head.weight_VD.is_cuda and find_spec("triton") else "torch"
    return cast(Backend, import_module(f"megadistill.algorithms.losses.head.{name}_rows"))


if TYPE_CHECKING:
    _torch: Backend = torch_rows
    _triton: Backend = triton_rows
