"""A transformer layer with sizes of its own, and with Gemma 4's additions at its end."""

from typing import Any

from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import TransformerLayer
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.layers.configs import changed
from megadistill.models.megatron.layers.layer_inputs import LayerInput
from megadistill.models.megatron.layers.norms import new_parameter


def layer_config(config: TransformerConfig, own: ModelSpec) -> TransformerConfig:
    """Return the config of a layer with the sizes of `own`, which is a copy only if they differ."""
    sizes: dict[str, Any] = {
        "kv_channels": own.head_dim,
        "num_query_groups": own.num_kv_heads,
        "ffn_hidden_size": own.ffn_size,
    }
    if own.mixture and own.ffn_size:
        sizes["moe_shared_expert_intermediate_size"] = own.ffn_size
    return changed(config, **sizes)


class Layer(TransformerLayer):  # type: ignore[misc]
    """A layer of a model whose layers differ in shape."""

    def __init__(self, config: TransformerConfig, *, own: ModelSpec, **kwargs: Any) -> None:
        """Build the layer that `own`, a result of `ModelSpec.of_layer`, describes."""
        super().__init__(layer_config(config, own), **kwargs)
        if not own.ffn_size and not own.mixture:
            self.recompute_mlp = False
        size = own.layer_input_size
        self.layer_input = LayerInput(config, size, self.tp_group) if size else None
        # A frozen parameter, unlike a buffer, is loaded, offloaded and exported with the others.
        self.layer_scalar = (
            new_parameter(config, 1).requires_grad_(False) if own.layer_scalars else None
        )

    def forward(self, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor | None]:
        """Run the layer, and return its output and the unchanged cross-attention context."""
        hidden, context = super().forward(*args, **kwargs)
        if self.layer_input is not None:
            embeddings = kwargs["packed_seq_params"].layer_inputs
            hidden = self.layer_input(hidden, embeddings[self.layer_number - 1])
        if self.layer_scalar is not None:
            hidden = hidden * self.layer_scalar
        return hidden, context
