"""Writes LoRA adapters in the `peft` format, and merges such adapters into their base models.

`adapter_config.json` names the base model and says how to apply the tensors in
`adapter_model.safetensors`.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from safetensors.torch import save_file
from torch import Tensor

from megadistill.config.lora import LoraConfig
from megadistill.convert.adapters import PEFT_PREFIX, merged
from megadistill.convert.hf_files import SafetensorsReader, writing_model
from megadistill.convert.model_card import Origin
from megadistill.convert.weight_files import EMBEDDING, HEAD, open_weights
from megadistill.resolve import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    base_of_adapter,
    local,
    locate,
    read_settings,
    resolve,
    split_hub_name,
)

_IGNORED_SETTINGS = {
    "task_type",
    "peft_version",
    "auto_mapping",
    "inference_mode",
    "lora_dropout",
    "target_modules",
    "exclude_modules",
    "layers_to_transform",
    "layers_pattern",
    "loftq_config",
    "eva_config",
    "corda_config",
    "lora_ga_config",
    "runtime_config",
    "megatron_core",
    "qalora_group_size",
    "ensure_weight_tying",
}
"""Settings that only matter during training and do not change how saved tensors are applied."""
_SUPPORTED_SETTINGS = {
    "base_model_name_or_path",
    "revision",
    "peft_type",
    "bias",
    "init_lora_weights",
    "r",
    "lora_alpha",
    "alpha_pattern",
    "rank_pattern",
    "use_rslora",
    "use_dora",
    "modules_to_save",
}
# Suffixes of the tensors that an adapter may store for one weight.
WHOLE = "weight"
DOWN = "lora_A.weight"
UP = "lora_B.weight"
MAGNITUDE = "lora_magnitude_vector"
BASE_LAYER = "base_layer.weight"
"""Suffix of the full base weight, which peft saves for an adapted embedding or LM head."""
_BASE_CHANGING_INITS = ("pissa", "olora", "corda", "loftq", "lora_ga")
"""Prefixes of the `init_lora_weights` methods that also modify the base model's weights."""


def write_adapter(
    directory: Path, tensors: Iterable[tuple[str, Tensor]], lora: LoraConfig, base: str
) -> None:
    """Write adapter tensors, keyed by their peft names, into an existing directory.

    `base` is named as in a config. It is recorded as a Hub name or an absolute path, so that `peft`
    can find it.
    """
    base_directory = resolve("model", base)
    is_on_hub = local("model", base) is None and locate("model", base) == base_directory
    name, revision = split_hub_name(base) if is_on_hub else (str(base_directory.absolute()), None)
    settings = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": name,
        "revision": revision,
        "r": lora.rank,
        "lora_alpha": lora.alpha,
        "lora_dropout": lora.dropout,
        "target_modules": sorted(lora.modules),
        "bias": "none",
        "inference_mode": True,
    }
    text = json.dumps(settings, indent=2) + "\n"
    (directory / ADAPTER_CONFIG).write_text(text, encoding="utf-8")
    copies = {name: tensor.clone() for name, tensor in tensors}
    save_file(copies, directory / ADAPTER_WEIGHTS, metadata={"format": "pt"})


def merge_adapter(source: str | Path, target: str | Path) -> Path:
    """Merge the adapter at a directory or Hub name into its base model, and write the result.

    Supports LoRA, rsLoRA, DoRA and fully trained modules (`modules_to_save`). Tensors are read,
    merged and written one at a time. Raises `ValueError` if the adapter uses any other feature.
    """
    directory = locate("model", str(source))
    if not (directory / ADAPTER_CONFIG).is_file():
        raise ValueError(
            f"{directory}: found no {ADAPTER_CONFIG}. Pass an adapter saved by the peft library."
        )
    settings = _checked_settings(directory / ADAPTER_CONFIG)
    base = SafetensorsReader(base_of_adapter(directory))
    if not (directory / ADAPTER_WEIGHTS).is_file():
        raise ValueError(
            f"{directory}: found no {ADAPTER_WEIGHTS}; only safetensors weights are read"
        )
    adapter = open_weights(directory / ADAPTER_WEIGHTS, "pt")
    unused_keys = set(adapter.keys())
    origins = {name: name for name in base.names}
    # peft changes only the named half of a tied embedding and LM head, so they must be untied.
    if unties := bool(unused_keys & (_adapter_keys(EMBEDDING) | _adapter_keys(HEAD))):
        origins.setdefault(HEAD, EMBEDDING)
    with writing_model(target) as writer:
        for name, origin in origins.items():
            suffixes = {
                key: key.removeprefix(_key_prefix(name))
                for key in unused_keys & _adapter_keys(name)
            }
            tensors = {suffix: adapter.get_tensor(key) for key, suffix in suffixes.items()}
            weight = _apply_adapter(base.read(origin), tensors, partial(_scale, settings, name))
            if weight.shape != (expected := base.shape(origin)):
                raise ValueError(
                    f"{directory / ADAPTER_WEIGHTS}: {name}: found the shape "
                    f"{tuple(weight.shape)}, expected {expected} as in {base.directory}"
                )
            writer.write(name, weight)
            unused_keys -= suffixes.keys()
        if unused_keys:
            raise ValueError(
                f"{directory / ADAPTER_WEIGHTS}: found {sorted(unused_keys)[:3]}, which match no "
                f"weight of the base model {base.directory}"
            )
        # Use the adapter's tokenizer if it has one. It often adds a chat template to the base.
        changed = {"tie_word_embeddings": False} if unties else {}
        writer.copy_metadata(base.directory, tokenizer=directory, changed=changed)
        bases = {"base": settings["base_model_name_or_path"], "adapter": str(source)}
        method = "A LoRA adapter merged into its base model."
        writer.write_card(Origin(name=Path(target).name, method=method, bases=bases))
    return Path(target).absolute()


def _key_prefix(name: str) -> str:
    return PEFT_PREFIX + name.removesuffix("weight")


def _adapter_keys(name: str) -> set[str]:
    """Return the keys that an adapter may store for one weight."""
    return {_key_prefix(name) + part for part in (WHOLE, BASE_LAYER, DOWN, UP, MAGNITUDE)}


def _apply_adapter(
    weight_OI: Tensor, tensors: Mapping[str, Tensor], scale: Callable[[int], float]
) -> Tensor:
    """Apply an adapter's tensors to a weight. `scale` maps the adapter's rank to its scale."""
    weight_OI = tensors.get(WHOLE, tensors.get(BASE_LAYER, weight_OI))
    if DOWN not in tensors:
        return weight_OI
    factor = scale(len(tensors[DOWN]))
    if MAGNITUDE not in tensors:
        return merged(weight_OI, tensors[DOWN], tensors[UP], factor)
    # DoRA (arXiv:2402.09353) rescales each row of the sum to a learned magnitude.
    sum_OI = merged(weight_OI.float(), tensors[DOWN], tensors[UP], factor)
    row_scales_O: Tensor = tensors[MAGNITUDE].float().flatten() / sum_OI.norm(dim=1)
    return (row_scales_O[:, None] * sum_OI).to(weight_OI.dtype)


def _scale(settings: Mapping[str, Any], name: str, rank: int) -> float:
    """Return the multiplier of B A for this weight, taking `alpha_pattern` into account."""
    module = name.removesuffix(".weight")
    alpha = settings["lora_alpha"]
    for pattern, pattern_alpha in (settings.get("alpha_pattern") or {}).items():
        if re.match(rf"(.*\.)?({pattern})$", module):
            alpha = pattern_alpha
            break
    return float(alpha) / (math.sqrt(rank) if settings.get("use_rslora") else rank)


def _checked_settings(file: Path) -> dict[str, Any]:
    """Read an adapter's config. Raises one `ValueError` that lists every unsupported setting."""
    settings = read_settings(file)
    problems = [
        f"{key}: found {value!r}, which is not supported"
        for key, value in settings.items()
        if value and key not in _SUPPORTED_SETTINGS | _IGNORED_SETTINGS
    ]
    for key, expected in (("peft_type", "LORA"), ("bias", "none")):
        if (actual := settings.get(key, expected)) != expected:
            problems.append(f"{key}: found {actual!r}, expected {expected!r}")
    if not isinstance(alpha := settings.get("lora_alpha"), int | float):
        problems.append(f"lora_alpha: found {alpha!r}, expected a number")
    if str(init := settings.get("init_lora_weights")).startswith(_BASE_CHANGING_INITS):
        problems.append(
            f"init_lora_weights: found {init!r}, which also modifies the base model's weights; "
            "save the adapter with `path_initial_model_for_weight_conversion`"
        )
    if problems:
        raise ValueError(f"{file}: {'; '.join(problems)}")
    return settings
