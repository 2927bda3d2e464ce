"""Removes what training wrappers add to the names in a state dict. This module needs no torch."""

import re
from collections.abc import Collection

_WRAPPER = re.compile(r"(?<![^.])(_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")
"""The attributes under which `torch.compile`, FSDP and activation checkpointing keep a module."""
_FIRST_LAYER = re.compile(
    r"((?:\w+\.)*?)(model\.(?:language|text)_model|language_model\.model|model)\.layers\.0\..*\.weight"
)


def unwrapped(name: str) -> str:
    """Remove the wrappers that may surround any module."""
    return _WRAPPER.sub("", name)


def has_lora(names: Collection[str]) -> bool:
    """Return whether a state dict was taken from a model with peft's unmerged LoRA layers."""
    # Some released models, such as Phi-4-multimodal, include adapters under names of their own.
    return any(name.endswith((".lora_A.default.weight", ".lora_A.weight")) for name in names)


def model_names(names: Collection[str]) -> dict[str, str]:
    """Map the names of a transformers model inside a state dict to those that it has on its own.

    The model may be under any prefix, such as DDP's `module.` or a training script's `app.model.`.
    The result is empty unless there is exactly one such model.
    """
    plain = {name: unwrapped(name) for name in names}
    prefixes = {match[1] for name in plain.values() if (match := _FIRST_LAYER.fullmatch(name))}
    # `tensor_names` reports a repeated `language_model`.
    if len(prefixes) != 1 or "language_model" in min(prefixes):
        return {}
    (prefix,) = prefixes
    renamed = {
        old: new.removeprefix(prefix) for old, new in plain.items() if new.startswith(prefix)
    }
    return renamed if len({*renamed.values()}) == len(renamed) else {}
