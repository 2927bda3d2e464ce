"""One entry of the mapping between Megatron parameters and Hugging Face tensors.

The "full" Megatron tensor is the one that a rank holds without tensor parallelism. In names, `{i}`
stands for the layer number.

Shape legend: V vocabulary, H hidden size, D head_dim, Q = heads * D, K = kv_heads * D, A rows of
the fused attention projection (usually Q + 2 K), F MLP intermediate size, G = 2 F, E experts, M
expert intermediate size, N = 2 M, P size of a per-layer embedding, L = layers * P.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import projections
from megadistill.models.convert.layouts import Replicated


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A Megatron parameter, the Hugging Face tensors it consists of, and their layout."""

    megatron: str
    hf: tuple[str, ...]
    layout: Replicated
    dims: str | tuple[int, ...]
    """Shape of the full Megatron tensor, as sizes or as a string of shape legend letters."""
    expert: int | None = None
    """Index of the expert that owns the parameter, if any. Experts are not sharded."""
    layer: int | None = None
    """The global layer number, once it has been filled in."""
    is_trained: bool = True

    def at(self, layer: int) -> Entry:
        """Return a copy with the layer number filled in."""
        names = tuple(name.format(i=layer) for name in self.hf)
        return replace(self, megatron=self.megatron.format(i=layer), hf=names, layer=layer)

    def shape(self, spec: ModelSpec) -> tuple[int, ...]:
        """Return the shape of the full Megatron tensor."""
        spec = self._own(spec)
        return tuple(_size(spec, dim) if isinstance(dim, str) else dim for dim in self.dims)

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        """Combine the Hugging Face tensors into the full Megatron tensor."""
        return self.layout.merge(self._own(spec), parts)

    def split(self, spec: ModelSpec, full: torch.Tensor) -> dict[str, torch.Tensor]:
        """Split the full Megatron tensor into the Hugging Face tensors, by name."""
        return dict(zip(self.hf, self.layout.split(self._own(spec), full), strict=True))

    def _own(self, spec: ModelSpec) -> ModelSpec:
        return spec if self.layer is None else spec.of_layer(self.layer)


def _size(spec: ModelSpec, letter: str) -> int:
    if (mixture := spec.mixture) and letter in "EMN":
        return {"E": mixture.num_experts, "M": mixture.ffn_size, "N": 2 * mixture.ffn_size}[letter]
    query_heads = (2 if spec.output_gate else 1) * spec.num_heads
    return {
        "V": spec.vocab_size,
        "H": spec.hidden_size,
        "D": spec.head_dim,
        "Q": spec.num_heads * spec.head_dim,
        "K": spec.num_kv_heads * spec.head_dim,
        "A": (query_heads + (len(projections(spec)) - 1) * spec.num_kv_heads) * spec.head_dim,
        "P": spec.layer_input_size,
        "L": spec.num_layers * spec.layer_input_size,
        "1": 1,
        "F": spec.ffn_size,
        "G": 2 * spec.ffn_size,
    }[letter]
