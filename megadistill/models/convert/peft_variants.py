"""Reads the adapters that other trainers save in almost peft's format under peft's own names."""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.model_files import ADAPTER_WEIGHTS
from megadistill.models.convert.adapters import PEFT_PREFIX
from megadistill.models.convert.peft_checks import Settings
from megadistill.models.weights.state_dicts import unwrapped

_ADAPTER_NAME = re.compile(r"(\.lora_(?:embedding_)?[AB]|\.lora_magnitude_vector)\.default\b")
"""The adapter name `.default` in a state dict's keys, which peft's `save_pretrained` removes."""
_TINKER_HEAD = re.compile(r"model\.(language_model\.)?(un)?embed_tokens(?=\.lora_[AB]\.weight$)")
"""Tinker's name for the LM head, and the one that its export to peft uses for a tied head. peft
itself stores an adapter of the embedding under other suffixes.
"""
_TINKER_ONLY = re.compile(r"\.experts\.w[123]\.lora_|\.in_proj_[qkv]\.lora_")
"""Tinker's stacked experts, and its separate adapters for the parts of a fused projection."""
_LORA_MODULE = re.compile(r"(.*)\.lora_A\.weight")


def peft_keys(directory: Path, stored: Collection[str]) -> dict[str, str]:
    """Map peft's key for each tensor to the stored one.

    Raises `ValueError` if only Tinker can apply the adapter, or if two tensors get the same key.
    """
    file = directory / ADAPTER_WEIGHTS
    if example := next(filter(_TINKER_ONLY.search, stored), None):
        raise ValueError(
            f"{file}: found {example}, in a layout that only Tinker can merge. Run `python -m "
            "tinker_cookbook.scripts.merge_tinker_adapter_to_hf_model --hf-model BASE "
            f"--tinker-adapter-path {shell_word(directory)} --output-path merged` on Tinker's "
            "original adapter, and pass `merged` instead."
        )
    keys: dict[str, str] = {}
    for key in stored:
        if (other := keys.setdefault(_peft_key(key), key)) != key:
            raise ValueError(
                f"{file}: {other} and {key} adapt the same weight. Save the adapter again."
            )
    return keys


def _peft_key(stored: str) -> str:
    name = unwrapped(stored).removeprefix("module.").removeprefix(PEFT_PREFIX)
    name = _ADAPTER_NAME.sub(r"\1", name)
    name = name.replace(".lora_magnitude_vector.weight", ".lora_magnitude_vector")
    name = name.replace(".modules_to_save.default.", ".")
    return PEFT_PREFIX + _TINKER_HEAD.sub("lm_head", name)


def peft_settings(settings: Settings, keys: dict[str, str]) -> dict[str, Any]:
    """Return the settings with the `target_modules` that peft would have saved.

    `keys` is the result of `peft_keys`.
    """
    targets = settings.get("target_modules")
    if isinstance(targets, list) and targets and all(len(str(name)) == 1 for name in targets):
        targets = "".join(map(str, targets))  # verl applies `list` to a string.
    adapted = {match[1].rpartition(".")[2] for match in map(_LORA_MODULE.fullmatch, keys) if match}
    if targets == "all-linear" and adapted:
        # Tinker writes this whichever kinds of layers it trained, and counts the LM head.
        targets = sorted(adapted)
    elif isinstance(targets, list) and any(map(_TINKER_HEAD.search, keys.values())):
        targets = [*(name for name in targets if not name.endswith("embed_tokens")), "lm_head"]
    return {**settings, "target_modules": targets}
