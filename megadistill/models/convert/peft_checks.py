"""Checks that a `peft` adapter's settings, its tensors and its base model agree.

`peft` itself skips tensors that match no module, and leaves modules without tensors at their
initial values, so a damaged adapter loads as a different model.
"""

import logging
import math
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, read_settings
from megadistill.models.architectures.quantization import FLOATS
from megadistill.models.architectures.shapes import EMBEDDING, HEAD, Shape
from megadistill.models.convert.adapters import PEFT_PREFIX
from megadistill.models.weight_checks import check_other_files
from megadistill.models.weights.tensor_names import plain_name
from megadistill.models.weights.weight_files import StoredTensor, read_header

log = logging.getLogger(__name__)

Settings = Mapping[str, Any]  # A decoded `adapter_config.json`.

_IGNORED_SETTINGS = {
    "task_type",
    "peft_version",
    "auto_mapping",
    "inference_mode",
    "lora_dropout",
    "loftq_config",
    "eva_config",
    "corda_config",
    "lora_ga_config",
    "runtime_config",
    "megatron_core",
    "qalora_group_size",
    "unsloth_fixed",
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
    "target_modules",
    "exclude_modules",
    "layers_to_transform",
    "layers_pattern",
    "ensure_weight_tying",
    "trainable_token_indices",
}
# Suffixes of the tensors that an adapter may store for one module, besides its parameters.
DOWN = "lora_A.weight"
UP = "lora_B.weight"
MAGNITUDE = "lora_magnitude_vector"
EMBEDDING_DOWN = "lora_embedding_A"
EMBEDDING_UP = "lora_embedding_B"
TOKEN_ROWS = "token_adapter.trainable_tokens_delta"
# The parts that hold a whole parameter: the module's own, and the one under its wrapper.
WHOLE = "weight"
BASE_LAYER = "base_layer.weight"
COPY = "modules_to_save.weight"
"""A second copy of `WHOLE`, which peft saves after a resize and never loads."""
_BASE_CHANGING_INITS = ("pissa", "olora", "corda", "loftq", "lora_ga")
"""Prefixes of the `init_lora_weights` methods that also modify the base model's weights."""
_DEFAULT_RANK = 8
_SAVE_AGAIN = (
    "Save the adapter again. With DeepSpeed ZeRO-3 or FSDP, gather the full state dict first, for "
    "example with `stage3_gather_16bit_weights_on_model_save`."
)


def checked_settings(file: Path) -> dict[str, Any]:
    """Read an adapter's config. Raises one `ValueError` that lists every unsupported setting."""
    settings = read_settings(file)
    problems = [
        f"{key}: found {value!r}, which is not supported (peft's `merge_and_unload` can merge it)"
        for key, value in settings.items()
        if value and key not in _SUPPORTED_SETTINGS | _IGNORED_SETTINGS
    ]
    for key, expected in (("peft_type", "LORA"), ("bias", "none")):
        if (actual := settings.get(key, expected)) != expected:
            problems.append(f"{key}: found {actual!r}, expected {expected!r}")
    problems += _scale_problems(settings)
    if (task := settings.get("task_type")) in ("SEQ_CLS", "TOKEN_CLS"):
        problems.append(f"task_type: found {task!r}, which is a critic or a classifier")
    tokens = settings.get("trainable_token_indices") or []
    problems += [
        f"trainable_token_indices: found {indices!r}, expected a list of token IDs"
        for indices in (tokens.values() if isinstance(tokens, dict) else [tokens])
        if not isinstance(indices, list) or not all(type(n) is int and n >= 0 for n in indices)
    ]
    for pattern in _patterns(settings):
        try:
            re.compile(pattern)
        except (re.error, TypeError) as error:
            problems.append(f"{pattern!r} is not a valid regular expression ({error})")
    if str(init := settings.get("init_lora_weights")).startswith(_BASE_CHANGING_INITS):
        problems.append(
            f"init_lora_weights: found {init!r}, which also modifies the base model's weights; "
            "save the adapter with `path_initial_model_for_weight_conversion`"
        )
    if problems:
        raise ValueError(f"{file}: {'; '.join(problems)}")
    return settings


def _scale_problems(settings: Settings) -> Iterator[str]:
    """Check the alphas and ranks, whose ratio scales the adapter."""
    alphas = {"lora_alpha": settings.get("lora_alpha")}
    ranks = {"r": settings.get("r", _DEFAULT_RANK)}
    for key, values in (("alpha_pattern", alphas), ("rank_pattern", ranks)):
        if isinstance(patterns := settings.get(key) or {}, dict):
            values.update({f"{key}.{pattern}": value for pattern, value in patterns.items()})
        else:
            yield f"{key}: found {patterns!r}, expected a mapping from modules to numbers"
    for key, alpha in alphas.items():
        if type(alpha) not in (int, float) or not math.isfinite(cast("float", alpha)):
            yield f"{key}: found {alpha!r}, expected a number"
    for key, rank in ranks.items():
        if not isinstance(rank, int | float) or not rank >= 1:
            yield f"{key}: found {rank!r}, expected a positive integer"
    if alphas["lora_alpha"] == 0 and not any(alphas.values()):
        yield (
            "lora_alpha: found 0, which turns the adapter off and leaves the base model. verl's "
            "model merger writes 0 if it does not know the value. Set it to the one used in "
            "training (in verl, `model.lora_alpha`)"
        )


def _patterns(settings: Settings) -> list[str]:
    """List the settings' regular expressions."""
    patterns = [settings.get(key) for key in ("target_modules", "exclude_modules")]
    for key in ("rank_pattern", "alpha_pattern"):
        patterns += settings[key] if isinstance(settings.get(key), dict) else ()
    return [pattern for pattern in patterns if isinstance(pattern, str)]


def module_setting(settings: Settings, key: str, module: str, default: Any) -> Any:
    """Look up a module's value in `rank_pattern` or `alpha_pattern`. The first match wins."""
    for pattern, value in (settings.get(key) or {}).items():
        if re.match(rf"(.*\.)?({pattern})$", module):
            return value
    return default


def replacing_keys(name: str) -> dict[str, str]:
    """Map the keys under which an adapter may store a base parameter in full to their parts."""
    module, _, kind = name.rpartition(".")
    wrappers = dict.fromkeys(
        ("base_layer", "original_module", "token_adapter.base_layer"), BASE_LAYER
    )
    wrappers["modules_to_save"] = COPY
    keys = {f"{PEFT_PREFIX}{module}.{wrapper}.{kind}": part for wrapper, part in wrappers.items()}
    return {PEFT_PREFIX + name: WHOLE} | keys


def trained_tokens(settings: Settings, name: str, *, is_tied: bool = False) -> list[int]:
    """Return the rows of a parameter that `trainable_token_indices` names.

    With `is_tied`, an LM head that is not named gets those of the embedding.
    """
    tokens = settings.get("trainable_token_indices") or {}
    by_module = tokens if isinstance(tokens, dict) else {"embed_tokens": tokens}
    names = [name, EMBEDDING] if is_tied and plain_name(name) == HEAD else [name]
    for module in (one.removesuffix(".weight") for one in names):
        for ending, indices in by_module.items():
            if f".{module}".endswith(f".{ending}"):
                return list(indices)
    return []


def adapter_header(directory: Path) -> dict[str, StoredTensor]:
    """List an adapter's tensors. Raises `ValueError` if it has no safetensors file."""
    if not (directory / ADAPTER_WEIGHTS).is_file():
        raise ValueError(
            f"{directory}: found no {ADAPTER_WEIGHTS}; only safetensors weights are read. If you "
            "trust its pickle, load it with peft and call `save_pretrained`."
            if (directory / "adapter_model.bin").is_file()
            else f"{directory}: found no {ADAPTER_WEIGHTS}. {_SAVE_AGAIN}"
        )
    return read_header(directory / ADAPTER_WEIGHTS)


def check_adapter(
    directory: Path,
    settings: Settings,
    tensors: Mapping[str, StoredTensor],
    base: Mapping[str, Shape],
    *,
    is_tied: bool = False,
) -> None:
    """Raise `ValueError` unless the adapter has exactly the tensors that its settings call for.

    `tensors` holds the adapter's tensors under peft's keys. `base` holds the shapes of the base
    model's tensors after any resize, under the names that the adapter uses. `is_tied` says whether
    its LM head is tied to its embedding.
    """
    file = directory / ADAPTER_WEIGHTS
    if not tensors:
        raise ValueError(f"{file}: found no tensors. {_SAVE_AGAIN}")
    if empty := [key for key, tensor in tensors.items() if tensor.is_empty]:
        raise ValueError(f"{file}: found {len(empty)} empty tensors {empty[:3]}. {_SAVE_AGAIN}")
    required = _lora_shapes(settings, base) | _token_shapes(settings, base)
    required |= {PEFT_PREFIX + name: base[name] for name in base if _must_be_saved(settings, name)}
    allowed = {key: shape for name, shape in base.items() for key in replacing_keys(name)}
    if is_tied:
        shared = _shared_head_shapes(settings, base)
        allowed |= shared
        required = {key: required[key] for key in required.keys() - shared}
        pair = {key: shape for key, shape in shared.items() if key.endswith((DOWN, UP))}
        if pair.keys() & tensors:
            required |= pair
    allowed |= required
    if unexpected := sorted(tensors.keys() - allowed):
        raise ValueError(
            f"{file}: found {unexpected[:3]}, which match no weight of the base model, or none "
            f"that {ADAPTER_CONFIG} adapts in this way. Check the base model, target_modules and "
            "use_dora. Merge DoRA on embeddings with peft's `merge_and_unload`."
        )
    if not any(".experts." in key for key in tensors):
        # transformers 5 fuses the experts, so that `target_modules` may not have matched them.
        if experts := [key for key in required if ".experts." in key]:
            log.warning("%s: has no tensors for the experts, which stay unchanged", file)
        required = {key: required[key] for key in required.keys() - experts}
    if missing := sorted(required.keys() - tensors):
        raise ValueError(
            f"{file}: lacks {len(missing)} tensors that target_modules, modules_to_save or "
            f"use_dora call for, such as {missing[:3]}. Check the base model. {_SAVE_AGAIN}"
        )
    for key, tensor in tensors.items():
        _check_tensor(key, tensor, allowed[key])
    check_other_files(directory, {ADAPTER_WEIGHTS})


def _check_tensor(key: str, tensor: StoredTensor, expected: Shape) -> None:
    # Magnitudes may be stored as a [1, O] matrix.
    shape = tensor.shape[-1:] if key.endswith(MAGNITUDE) else tensor.shape
    if shape != expected:
        raise ValueError(
            f"{tensor.file}: {key}: found the shape {tensor.shape}, expected {expected}. Check r, "
            "rank_pattern and the base model."
        )
    if tensor.dtype not in FLOATS:
        raise ValueError(f"{tensor.file}: {key}: found {tensor.dtype}, expected one of {FLOATS}")


def _lora_shapes(settings: Settings, base: Mapping[str, Shape]) -> dict[str, Shape]:
    """Return the shapes of the LoRA tensors of all targeted layers, by key."""
    shapes: dict[str, Shape] = {}
    for name, shape in base.items():
        module = name.removesuffix(".weight")
        if len(shape) != 2 or not _is_targeted(settings, module) or _must_be_saved(settings, name):
            continue
        num_outputs, num_inputs = shape
        rank = module_setting(settings, "rank_pattern", module, settings.get("r", _DEFAULT_RANK))
        if plain_name(name) == EMBEDDING:  # Its rows are its inputs.
            shapes[f"{PEFT_PREFIX}{module}.{EMBEDDING_DOWN}"] = (rank, shape[0])
            shapes[f"{PEFT_PREFIX}{module}.{EMBEDDING_UP}"] = (shape[1], rank)
            continue
        shapes[f"{PEFT_PREFIX}{module}.{DOWN}"] = (rank, num_inputs)
        shapes[f"{PEFT_PREFIX}{module}.{UP}"] = (num_outputs, rank)
        if settings.get("use_dora"):
            shapes[f"{PEFT_PREFIX}{module}.{MAGNITUDE}"] = (num_outputs,)
    return shapes


def _token_shapes(settings: Settings, base: Mapping[str, Shape]) -> dict[str, Shape]:
    """Return the shapes of the rows that `trainable_token_indices` calls for, by key."""
    return {
        f"{PEFT_PREFIX}{name.removesuffix('weight')}{TOKEN_ROWS}": (len(tokens), shape[1])
        for name, shape in base.items()
        if len(shape) == 2 and (tokens := trained_tokens(settings, name))
    }


def _shared_head_shapes(settings: Settings, base: Mapping[str, Shape]) -> dict[str, Shape]:
    """Return the optional tensors of a tied LM head, which repeat those of the embedding."""
    names = {plain_name(name): name for name in base}
    embedding, head = names[EMBEDDING], names[HEAD]
    module = PEFT_PREFIX + head.removesuffix(".weight")
    rows, hidden = base[head]
    shapes: dict[str, Shape] = {}
    tokens = trained_tokens(settings, embedding)
    if tokens and tokens == trained_tokens(settings, head, is_tied=True):
        shapes[f"{module}.{TOKEN_ROWS}"] = (len(tokens), hidden)
    adapted = embedding.removesuffix(".weight")
    if settings.get("ensure_weight_tying") and _is_targeted(settings, adapted):
        default = settings.get("r", _DEFAULT_RANK)
        rank = module_setting(settings, "rank_pattern", adapted, default)
        shapes |= {f"{module}.{DOWN}": (rank, hidden), f"{module}.{UP}": (rows, rank)}
    return shapes


def is_saved(settings: Settings, name: str) -> bool:
    """Return whether a parameter is inside a module whose name ends with a `modules_to_save`."""
    return any(f"{module}." in name for module in settings.get("modules_to_save") or ())


def _must_be_saved(settings: Settings, name: str) -> bool:
    """Return whether every version of peft saves a parameter in full.

    For `norm`, older versions also save `input_layernorm`. Newer ones compare whole names.
    """
    return any(f".{module}." in f".{name}" for module in settings.get("modules_to_save") or ())


def _is_targeted(settings: Settings, module: str) -> bool:
    """Apply the rules of peft's `check_target_module_exists`."""
    targets = settings.get("target_modules") or ["q_proj", "v_proj"]  # peft's default for Llama
    if _matches(settings.get("exclude_modules") or (), module):
        return False
    if targets == "all-linear":
        return plain_name(f"{module}.weight") not in (EMBEDDING, HEAD)
    layers = settings.get("layers_to_transform")
    if isinstance(targets, str) or module in targets or layers in (None, []):
        return _matches(targets, module)
    layer = re.search(r"\.(\d+)\.", module)
    layers = [layers] if isinstance(layers, int) else layers
    return _matches(targets, module) and layer is not None and int(layer[1]) in layers


def _matches(names: str | list[str] | tuple[()], module: str) -> bool:
    """Match a module against a regular expression, or against a list of name endings."""
    if isinstance(names, str):
        return re.fullmatch(names, module) is not None
    return any(f".{module}".endswith(f".{name}") for name in names)
