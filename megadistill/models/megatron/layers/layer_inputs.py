"""Gemma 4's per-layer embeddings, which give every layer its own view of the input tokens.

The embedding table is split by vocabulary. The small projections are replicated.

Shape legend: S tokens of this rank, D hidden size, L layers, P size of a per-layer embedding.
"""

from typing import Any

import torch
from megatron.core.tensor_parallel import VocabParallelEmbedding
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.nn import functional

from megadistill.models.architectures.families import padded_vocab
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.layers.norms import new_parameter, normalised
from megadistill.models.megatron.layers.sequences import Sequences


class LayerInputs(MegatronModule):  # type: ignore[misc]
    """A forward pre-hook of the decoder that stores every layer's embeddings in its `Sequences`."""

    def __init__(self, config: TransformerConfig, spec: ModelSpec, group: Any) -> None:
        super().__init__(config)
        self.tp_group = group
        width = spec.num_layers * spec.layer_input_size
        self.embedding = VocabParallelEmbedding(
            padded_vocab(spec, group.size()),
            width,
            init_method=config.init_method,
            reduce_scatter_embeddings=config.sequence_parallel,
            config=config,
            tp_group=group,
        )
        self.projection = new_parameter(config, width, spec.hidden_size, by_token=True)
        self.norm = new_parameter(config, spec.layer_input_size, by_token=True)

    def forward(self, decoder: torch.nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        """Combine the tokens' own embeddings with a projection of the decoder's input."""
        sequences: Sequences = kwargs["packed_seq_params"]
        assert sequences.token_ids_T is not None
        hidden_SD = kwargs["hidden_states"].squeeze(1)
        size = len(self.norm)
        scale = torch.tensor(size**0.5, dtype=hidden_SD.dtype).item()  # Rounded as in transformers.
        own_SLP = self.embedding(sequences.token_ids_T[None]).reshape(len(hidden_SD), -1, size)
        projected = functional.linear(hidden_SD, self.projection) * hidden_SD.size(1) ** -0.5
        normed_SLP = normalised(projected.view(own_SLP.shape), self.norm, self.config)
        sequences.layer_inputs = ((normed_SLP + own_SLP * scale) * 2**-0.5).unbind(1)


class LayerInput(MegatronModule):  # type: ignore[misc]
    """The block at the end of a layer that adds its embedding to the hidden states."""

    def __init__(self, config: TransformerConfig, size: int, group: Any) -> None:
        super().__init__(config)
        self.tp_group = group
        self.gate = new_parameter(config, size, config.hidden_size, by_token=True)
        self.projection = new_parameter(config, config.hidden_size, size, by_token=True)
        self.norm = new_parameter(config, config.hidden_size, by_token=True)

    def forward(self, hidden_S1D: Tensor, embedding_SP: Tensor) -> Tensor:
        """Return the new hidden states."""
        gate_SP = self.config.activation_func(functional.linear(hidden_S1D.squeeze(1), self.gate))
        update_SD = functional.linear(gate_SP * embedding_SP, self.projection)
        return hidden_S1D + normalised(update_SD, self.norm, self.config)[:, None]
