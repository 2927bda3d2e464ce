"""What Gated DeltaNet and Mamba-2 have in common: two projections, and a causal convolution.

Shape legend: A tokens of all packed sequences, C channels, W tokens in the convolution's window.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.nn import functional

from megadistill.models.architectures.model_spec import DeltaNetSpec, MambaSpec
from megadistill.models.megatron.layers.linears import Modules
from megadistill.models.megatron.layers.sequences import Sequences


class Recurrent(MegatronModule):  # type: ignore[misc]
    """A layer that takes the place of self-attention. Its first projection includes the norm."""

    def __init__(
        self,
        config: TransformerConfig,
        submodules: Modules,
        *,
        sizes: DeltaNetSpec | MambaSpec,
        core: Callable[..., torch.nn.Module],
        pg_collection: ProcessGroupCollection,
        **unused: Any,  # Megatron also passes the layer's number and name.
    ) -> None:
        """Build the projections around `core(config, sizes, group)`."""
        super().__init__(config)
        self.tp_group = group = pg_collection.tp
        hidden = config.hidden_size
        self.in_proj = submodules.norm_and_column_parallel(
            hidden, sum(sizes.input_sizes), config, group
        )
        self.core = core(config, sizes, group)
        self.out_proj = submodules.row_parallel(sizes.output_size, hidden, config, group)

    def forward(
        self, hidden: Tensor, *, packed_seq_params: Sequences, **unused: Any
    ) -> tuple[Tensor, Tensor | None]:
        """Mix the tokens of each packed sequence, and return the output and no bias."""
        projected, _ = self.in_proj(hidden)
        mixed = self.core(projected.squeeze(1), packed_seq_params)
        result: tuple[Tensor, Tensor | None] = self.out_proj(mixed.view(len(mixed), 1, -1))
        return result


def convolve(
    x_AC: Tensor, lengths: Sequence[int], weight_CW: Tensor, bias_C: Tensor | None = None
) -> Tensor:
    """Apply the causal convolution and SiLU. Zeros between the sequences keep them apart."""
    gap = weight_CW.size(1) - 1
    zeros = x_AC.new_zeros(gap, x_AC.size(1))
    spaced = torch.cat([part for one in torch.split(x_AC, list(lengths)) for part in (zeros, one)])
    result = functional.conv1d(spaced.t()[None], weight_CW[:, None], bias_C, groups=x_AC.size(1))
    sizes = [size for length in lengths for size in (length, gap)][:-1]
    return functional.silu(torch.cat(torch.split(result[0].t(), sizes)[::2]))
