"""Finds the text model's settings in the `config.json` of a multimodal model."""

from collections.abc import Mapping
from typing import Any

TEXT_CONFIG = "text_config"
TIED = "tie_word_embeddings"


def is_wrapper(config: Mapping[str, Any]) -> bool:
    """Return whether the model wraps a text model together with vision or audio encoders."""
    return isinstance(config.get(TEXT_CONFIG), dict)


def text_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of the text model, which are all of them unless it is wrapped.

    The wrapper owns the LM head and ends generation, so its settings for those count too. A saved
    wrapper may declare tied embeddings only because that is its class's default, so they are tied
    only if neither part denies it.
    """
    if not is_wrapper(config):
        return dict(config)
    text = dict(config[TEXT_CONFIG])
    if ties := [part[TIED] for part in (config, text) if part.get(TIED) is not None]:
        text[TIED] = all(ties)
    if config.get("eos_token_id") is not None:
        text["eos_token_id"] = config["eos_token_id"]
    return text


def with_text_settings(config: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Change settings of the text model, and a wrapper's copies of them."""
    if not is_wrapper(config):
        return {**config, **changes}
    outer = {key: value for key, value in changes.items() if key in config or key == TIED}
    return {**config, **outer, TEXT_CONFIG: {**config[TEXT_CONFIG], **changes}}


def resized_settings(config: Mapping[str, Any], rows: int) -> dict[str, int]:
    """Return the settings of the text model that change when its embeddings get `rows` rows."""
    per_layer = "vocab_size_per_layer_input"
    has_per_layer = text_config(config).keys() & {per_layer, "hidden_size_per_layer_input"}
    return dict.fromkeys(("vocab_size", per_layer) if has_per_layer else ("vocab_size",), rows)
