"""Rejects a `config.json` that the trainer, transformers and vLLM would read as different models.

These rules need no torch. `transformers_checks` adds a comparison with transformers itself.
"""

import json
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import GIVEN_CONFIG, read_settings
from megadistill.common.utils.text_config import TEXT_CONFIG, is_wrapper, text_config
from megadistill.config.notices import warn_once
from megadistill.models.architectures.families import FAMILIES, WRAPPERS, read_spec, text_family
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.muse_glimmer import MUSE_GLIMMER, local_layers
from megadistill.models.architectures.positions import FULL, WINDOWED, Json, LongRopeScaling
from megadistill.models.architectures.standard_config import (
    ARCHITECTURES,
    CLASS_NAMES,
    standard_config,
)

Comparison = Callable[[Path], Iterator[str]]
"""A function that yields the problems of the config in a supported model's directory."""

_ROPE_KEYS = ("rope_scaling", "rope_parameters", "rope_theta")
_DEFAULT_THETA = 10_000.0
_ALWAYS_WINDOWED = ("ministral", "olmo3", "gemma3_text")
_VLLM_ONLY: Json = {
    "logit_scale": 1.0,
    "layer_rope_theta": None,
    "rotary_pct": 1.0,
    "rotary_emb_fraction": 1.0,
}
"""Settings that vLLM reads for other architectures that share a family's code, and their neutral
values. Those that add weights are left to the check of the tensors.
"""
_VLLM_ONLY_ROPE = ("rope_dim", "alpha", "max_trained_positions", "short_mscale", "long_mscale")

_COMPARISONS: ContextVar[tuple[Comparison, ...]] = ContextVar("comparisons", default=())


@contextmanager
def also_comparing(*comparisons: Comparison) -> Iterator[None]:
    """Make `check_config` apply these too in this block, whose caller can afford their imports."""
    token = _COMPARISONS.set(comparisons)
    try:
        yield
    finally:
        _COMPARISONS.reset(token)


def check_config(directory: Path, *, resuming: bool = False) -> None:
    """Raise `ValueError` unless transformers reads a supported model as the trainer does.

    With `resuming`, only warn, because a run's model files must not change. Where only vLLM reads
    another model, this warns too, since some runs never start it.
    """
    spec = read_spec(directory)
    config = read_settings(directory / "config.json")
    problems = [*_rope_conflicts(config), *_class_problems(config), *_window_problems(config)]
    for comparison in _COMPARISONS.get():
        problems = problems or [*comparison(directory)]
    if problems and not resuming:
        raise ValueError(_message(directory, problems))
    if problems:
        message = _message(directory, problems)
        warn_once(f"Resuming the run, although a new one would be rejected: {message}")
    elif notes := [*_vllm_problems(config, spec)]:
        warn_once(_message(directory, notes))


def check_vllm_config(directory: Path) -> None:
    """Raise `ValueError` unless vLLM reads a supported model as the trainer does."""
    config = read_settings(directory / "config.json")
    if problems := [*_vllm_problems(config, read_spec(directory))]:
        raise ValueError(_message(directory, problems))


def check_rope_blocks(directory: Path) -> None:
    """Raise `ValueError` if the RoPE settings of any model, even a quantized one, conflict."""
    if problems := [*_rope_conflicts(read_settings(directory / "config.json"))]:
        raise ValueError(_message(directory, problems))


def _message(directory: Path, problems: list[str]) -> str:
    """Name the file that the user should edit, which is not the one in an adjusted copy."""
    given = directory / GIVEN_CONFIG
    file = given.readlink() if given.is_symlink() else directory / "config.json"
    return f"{file}: {' '.join(problems)}"


def _rope_conflicts(config: Json) -> Iterator[str]:
    """Report RoPE settings that someone added in a place where not every reader looks."""
    if str(text_family(config)) not in FAMILIES:
        return
    yield from _stale_theta(config)
    text = text_config(config)
    old, new = text.get("rope_scaling"), text.get("rope_parameters")
    if isinstance(old, dict) and isinstance(new, dict) and old and new:
        # transformers adds the old block to settings by layer type, and replaces any others.
        kept = new.get(FULL) or {"rope_theta": text.get("rope_theta", _DEFAULT_THETA)}
        if _rope_block(kept) | _rope_block(old) != _rope_block(new.get(FULL) or new):
            place = f"rope_parameters.{FULL}" if FULL in new else "rope_parameters"
            yield (
                f"rope_scaling: found {json.dumps(old)} beside a different rope_parameters, and "
                f"libraries disagree about which one counts. Move its entries into {place}, keep "
                "the rope_theta that is there, and delete rope_scaling."
            )
    for key in _ROPE_KEYS if is_wrapper(config) else ():
        if config.get(key) and not _is_repeated(config[key], text):
            yield (
                f"{key}: found {json.dumps(config[key])} at the top level, where it has no effect "
                f"on the text model. Move it into the RoPE settings of {TEXT_CONFIG}, or delete it."
            )


def _rope_block(block: Any) -> dict[str, Any]:
    """Normalize a block of RoPE settings, so that two spellings compare equal."""
    entries = block.items() if isinstance(block, dict) else ()
    settings = {key: value for key, value in entries if value is not None}
    older_name = settings.pop("type", "default")
    return {"rope_type": older_name} | settings


def _is_repeated(value: Any, text: Json) -> bool:
    """Return whether a block of RoPE settings, or a theta, is among those of the text model."""
    if value in (text.get(key) for key in _ROPE_KEYS):
        return True
    wanted = _rope_block(value) if isinstance(value, dict) else {"rope_theta": value}
    return any(wanted.items() <= _rope_block(block).items() for block in _rope_blocks(text))


def _rope_blocks(text: Json) -> list[Json]:
    """Return the text model's block of RoPE settings, or its block for each type of layer."""
    rope = text.get("rope_parameters") or text.get("rope_scaling")
    if not isinstance(rope, dict):
        return []
    return [block for block in rope.values() if isinstance(block, dict)] or [rope]


def _stale_theta(config: Json) -> Iterator[str]:
    text = text_config(config)
    used = [block["rope_theta"] for block in _rope_blocks(text) if "rope_theta" in block]
    if used and (theta := text.get("rope_theta")) not in (None, *used):
        yield (
            f"rope_theta: found {theta}, which transformers 4 uses, but transformers 5 uses the "
            f"{max(used)} in rope_parameters. Set both to the value that the model was trained "
            "with."
        )


def _class_problems(config: Json) -> Iterator[str]:
    model_type = config["model_type"]
    if is_wrapper(config) and model_type not in WRAPPERS:
        yield (
            f"{TEXT_CONFIG}: found one in a {model_type} model, which has only text. Delete it, or "
            "set model_type to that of the multimodal model."
        )
    known = CLASS_NAMES.get(model_type)
    if known and not {*standard_config(config)[ARCHITECTURES]} <= {*known}:
        yield (
            f"{ARCHITECTURES}: found {config[ARCHITECTURES]}, by which vLLM chooses the model's "
            f"code, but model_type is {model_type!r}. If this is an ordinary {model_type} model, "
            f'set it to ["{known[0]}"].'
        )


def _window_problems(config: Json) -> Iterator[str]:
    """Report a missing window, which transformers notices only in the first forward pass."""
    text = text_config(config)
    family = text_family(config)
    has_windows = WINDOWED in (text.get("layer_types") or ())
    is_switched_off = family in ("qwen2", "qwen3") and not text.get("use_sliding_window")
    if has_windows and is_switched_off:
        yield (
            f"layer_types: found {WINDOWED!r}, although use_sliding_window is off. Turn it on, or "
            "delete layer_types."
        )
    elif text.get("sliding_window", 0) is None and (has_windows or family in _ALWAYS_WINDOWED):
        yield (
            "sliding_window: found null, with which transformers cannot run this model. To turn "
            "the window off, set it to max_position_embeddings."
        )


def _local_layer_problems(spec: ModelSpec) -> Iterator[str]:
    """vLLM gives both RoPE and a window to the local layers of Muse Glimmer, which it chooses."""
    if spec.family != MUSE_GLIMMER.name:
        return
    is_local = local_layers(spec.num_layers)
    has_window = [layer.window is not None for layer in spec.attention]
    if [layer.rotary is not None for layer in spec.attention] != is_local or (
        any(has_window) and has_window != is_local
    ):
        yield (
            "layer_types or layer_rope_theta: found other global layers than every fourth from the "
            "end, which vLLM ignores. Delete both."
        )


def _vllm_problems(config: Json, spec: ModelSpec) -> Iterator[str]:
    """Report the settings for which vLLM's own model code departs from that of transformers."""
    text = text_config(config)
    unknown = {key: text[key] for key in _VLLM_ONLY if text.get(key) not in (None, _VLLM_ONLY[key])}
    if spec.family == MUSE_GLIMMER.name:  # Its own check covers this setting.
        unknown.pop("layer_rope_theta", None)
    for block in _rope_blocks(text):
        unknown |= {key: block[key] for key in _VLLM_ONLY_ROPE if block.get(key) is not None}
        older, newer = block.get("type"), block.get("rope_type")
        if older and newer and older != newer and older not in ("su", "mrope"):
            yield f"type: found {older!r} beside rope_type {newer!r}. vLLM rejects that."
    if spec.family == "granite" and text.get("layer_types"):  # vLLM then adds attention sinks.
        unknown["layer_types"] = text["layer_types"]
    windows = {layer.window for layer in spec.attention}
    has_switch = config["model_type"] in ("qwen2", "qwen3", "qwen2_moe", "qwen3_moe", "smollm3")
    is_short = 0 < (text.get("sliding_window") or 0) < spec.max_positions
    if (
        is_short
        and windows == {None}
        and not (has_switch or text.get("layer_types") or spec.layers)
    ):
        unknown["sliding_window"] = text["sliding_window"]
    for key, value in unknown.items():
        yield f"{key}: found {value}, which vLLM applies but transformers ignores. Delete it."
    if spec.family in ("qwen2", "qwen3") and len(windows) > 1:
        yield (
            f"sliding_window: found one in only some layers, which vLLM cannot run for a "
            f"{spec.family} model. Set use_sliding_window to false, and delete layer_types."
        )
    yield from _local_layer_problems(spec)
    yield from _longrope_problems(spec)


def _longrope_problems(spec: ModelSpec) -> Iterator[str]:
    for rotary in spec.rotaries:
        if isinstance(scaling := rotary.scaling, LongRopeScaling):
            derived = spec.max_positions / scaling.original_max_position_embeddings
            if scaling.attention_factor is not None or not math.isclose(scaling.factor, derived):
                yield (
                    "attention_factor or factor: found one in the longrope settings, which "
                    "transformers applies but vLLM ignores. Delete it."
                )
