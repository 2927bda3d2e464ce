"""The description of a micro-batch that every layer receives.

Shape legend: A tokens of all packed sequences, T tokens that remain after shared prefixes are
removed, S tokens of this rank, P size of a per-layer embedding.
"""

from dataclasses import dataclass, field

from megatron.core.packed_seq_params import PackedSeqParams
from torch import Tensor


@dataclass
class Sequences(PackedSeqParams):  # type: ignore[misc]
    """Packed sequence parameters, plus what our own layers need to know about a micro-batch.

    It is stored here because Megatron keeps this object for activation recomputation.
    """

    computed_T: Tensor | None = None
    copies_A: Tensor | None = None
    """The shared-prefix indices of `MicroBatch`."""
    token_ids_T: Tensor | None = None
    position_ids_T: Tensor | None = None
    lengths: tuple[int, ...] = ()
    """The length of each sequence, on the host."""
    layer_inputs: tuple[Tensor, ...] = ()
    """Each layer's own token embeddings `[S, P]`, if the model has them."""
    shared_keys: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict)
    """The keys and values that later layers will use, by the layer that computed them."""

    def expanded(self, x_T: Tensor) -> Tensor:
        """Copy the shared prefixes to every sequence, which turns `[T, ...]` into `[A, ...]`."""
        if self.copies_A is None:
            return x_T
        # Go through fp32, so that the backward pass sums the gradients of a token's copies in fp32.
        return x_T.float().index_select(0, self.copies_A).to(x_T.dtype)

    def reduced(self, x_A: Tensor) -> Tensor:
        """Drop the copies of shared prefixes, which turns `[A, ...]` into `[T, ...]`."""
        return x_A if self.computed_T is None else x_A.index_select(0, self.computed_T)
