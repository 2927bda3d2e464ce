"""Builds Megatron's `HybridModel` around our layers.

`HybridModel`'s own stack makes two layers of each block, and names their parameters differently.
It gets a `TransformerBlock` as its stack instead, so its checkpoints are those of `GPTModel`.
"""

from collections.abc import Sequence
from typing import Any

from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.models.hybrid.hybrid_model import HybridModel
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlock, TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

_BLOCK_OPTIONS = ("spec", "pre_process", "post_process", "pg_collection")
_BLOCK_INPUTS = ("hidden_states", "attention_mask", "rotary_pos_emb", "packed_seq_params")


class _Stack(TransformerBlock):  # type: ignore[misc]
    """A `TransformerBlock` that ignores the arguments for features of `HybridStack`."""

    def __init__(self, config: TransformerConfig, **options: Any) -> None:
        super().__init__(config, **{name: options[name] for name in _BLOCK_OPTIONS})

    def forward(self, **inputs: Any) -> Tensor:
        """Run this stage's layers."""
        hidden: Tensor = super().forward(**{name: inputs[name] for name in _BLOCK_INPUTS})
        return hidden


def language_model(
    config: TransformerConfig,
    block: TransformerBlockSubmodules,
    stages: Sequence[range],
    **options: Any,
) -> LanguageModule:
    """Build this stage's embedding, `block` of layers and output layer, given all `stages`."""
    pattern = "|".join("*" * len(stage) for stage in stages)
    stack = ModuleSpec(module=_Stack, params={"spec": block})
    return HybridModel(config, stack, hybrid_layer_pattern=pattern, **options)
