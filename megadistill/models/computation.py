"""Compares the settings that make models with equal shapes compute differently, without torch."""

import json
import math
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import text_config
from megadistill.models.architectures.families import is_supported, read_spec, text_family
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.positions import (
    FULL,
    SCALINGS,
    WINDOWED,
    Json,
    LinearScaling,
    Llama3Scaling,
    Scaling,
    YarnScaling,
    yarn_mscale,
)
from megadistill.models.resolve import resolve_model

COMPUTATION = (
    "model_type",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "hidden_act",
    "rms_norm_eps",
)
"""Config keys that must match, because they change the computation even if all shapes agree."""
LOCAL = "rope_local_base_freq"
"""The config key for the `rope_theta` of sliding-window layers."""


def computation_problem(first: str | Path, other: str | Path) -> str | None:
    """Name a setting that rules out a merge or a fit. Only the models' configs are downloaded."""
    first, other = (resolve_model(str(one), files=["config.json"]) for one in (first, other))
    settings = _computation_settings(first)
    for key, value in _computation_settings(other).items():
        expected = settings.get(key)
        if None not in (value, expected) and value != expected:
            return (
                f"{other}/config.json: {key}: found {value!r}, expected {expected!r} as in "
                f"{first}. Only models with the same architecture can be merged."
            )
    return None


def _computation_settings(directory: Path) -> dict[str, object]:
    """Return the `COMPUTATION` and rotary settings of `config.json`, with None for unset keys.

    Raises `ValueError` if there is no config.
    """
    config = read_settings(directory / "config.json")
    if not config:
        raise ValueError(f"{directory}/config.json: no such file. Pass a model directory.")
    config = text_config(config) | {"model_type": text_family(config)}
    rope = {**(config.get("rope_scaling") or {}), **(config.get("rope_parameters") or {})}
    # transformers 5 nests these settings by layer type. Earlier versions use separate keys.
    windowed = rope.pop(WINDOWED, {})
    rope |= rope.pop(FULL, {})
    defaults = {
        "rope_theta": config.get("rope_theta", 1e4),
        "rope_type": rope.get("type", "default"),
    }
    defaults[LOCAL] = config.get(LOCAL, windowed.get("rope_theta"))
    settings = {key: config.get(key) for key in COMPUTATION} | defaults | rope
    return settings | {k: v for k, v in model_settings(directory).items() if k not in settings}


def model_settings(directory: Path) -> dict[str, Any]:
    """Return the `function_settings` of a model, or nothing if its family is not supported."""
    return function_settings(read_spec(directory)) if is_supported(directory) else {}


def function_settings(spec: ModelSpec) -> dict[str, Any]:
    """Return the settings that change a model's outputs but no shape, mostly by config key."""
    layers = zip(spec.attention, spec.layer_specs, strict=True)
    attention = [one for one, own in layers if own.attends]
    settings: dict[str, Any] = {
        "num_attention_heads": spec.num_heads,
        "rms_norm_eps": float(spec.rms_norm_eps),
        "zero-centered norms": spec.zero_centred_norms,
        "hidden_act": spec.activation,
        "swiglu_limit": spec.swiglu_limit,
        "softmax scale": spec.softmax_scale or spec.head_dim**-0.5,
        "embedding_multiplier": spec.embedding_scale,
        "residual_multiplier": spec.residual_scale,
        "logits_scaling": 1 / spec.logit_scale,
        "final_logit_softcapping": spec.soft_cap,
        "sliding_window": _per_layer([layer.window or 0 for layer in attention]),
        "use of RoPE": _per_layer([layer.rotary is not None for layer in attention]),
    }
    if rotaries := spec.rotaries:
        settings["rope_theta"] = _per_layer([rotary.theta for rotary in rotaries])
        settings["rotated channels"] = _per_layer([rotary.dim for rotary in rotaries])
        settings["RoPE scaling"] = _per_layer([_scaling(rotary.scaling) for rotary in rotaries])
    if mixture := spec.mixture:
        settings["num_experts_per_tok"] = mixture.top_k
        settings["scoring_func"] = mixture.router
        settings["norm_topk_prob"] = mixture.renormalized
        settings["routed_scaling_factor"] = mixture.scale
        settings["n_group and topk_group"] = [*(mixture.groups or (1, 1))]
    return settings


def _per_layer(values: list[Any]) -> Any:
    """Return the value that all layers share, or else the list."""
    return values[0] if values and values.count(values[0]) == len(values) else values


def _scaling(scaling: Scaling | None) -> dict[str, Any]:
    """Write a RoPE scaling as in `config.json`, in one form for all its equivalent spellings."""
    if scaling is None:
        return {"rope_type": "default"}
    settings: dict[str, Any] = json.loads(json.dumps(asdict(scaling)))  # Tuples become lists.
    if isinstance(scaling, YarnScaling):
        weights = settings.pop("mscale"), settings.pop("mscale_all_dim")
        own, shared = (
            yarn_mscale(scaling.factor, w) for w in (weights if all(weights) else (1, 0))
        )
        settings["attention_factor"] = round(scaling.attention_factor or own / shared, 6)
    is_neutral = scaling.factor == 1 and settings.get("attention_factor", 1) == 1
    if is_neutral and isinstance(scaling, LinearScaling | Llama3Scaling | YarnScaling):
        return _scaling(None)
    return {"rope_type": next(k for k, v in SCALINGS.items() if v is type(scaling)), **settings}


def differences(trained: Json, given: Json) -> Iterator[str]:
    """Describe each setting that both have, but with different values."""
    for key in filter(trained.__contains__, given):
        ours, theirs = trained[key], given[key]
        are_floats = isinstance(ours, float) and isinstance(theirs, float)
        if not (math.isclose(ours, theirs, rel_tol=1e-6) if are_floats else ours == theirs):
            yield f"{key} = {ours} (not {theirs})"
