"""Variants of a model's Megatron config, for the modules that differ from the others."""

import copy
from typing import Any

from megatron.core.transformer.transformer_config import TransformerConfig


def changed(config: TransformerConfig, **settings: Any) -> TransformerConfig:
    """Return the config with these settings, which is a copy only if they differ."""
    if all(getattr(config, name) == value for name, value in settings.items()):
        return config
    result = copy.copy(config)
    vars(result).update(settings)
    return result
