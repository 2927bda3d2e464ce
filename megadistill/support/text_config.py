"""Finds the text model's settings in the `config.json` of a multimodal model."""

from collections.abc import Mapping
from typing import Any

TEXT_CONFIG = "text_config"
_TIED = "tie_word_embeddings"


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
    if ties := [part[_TIED] for part in (config, text) if part.get(_TIED) is not None]:
        text[_TIED] = all(ties)
    if config.get("eos_token_id") is not None:
        text["eos_token_id"] = config["eos_token_id"]
    return text
