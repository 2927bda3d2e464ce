"""Parses each layer's rotary embedding and sliding-window settings from a `config.json`.

`models/megatron/layers/rotary.py` computes the rotary embeddings.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any

# A decoded `config.json`, validated as it is read.
Json = Mapping[str, Any]

# The names that transformers gives the layer types.
FULL = "full_attention"
WINDOWED = "sliding_attention"
LINEAR = "linear_attention"
_GROWTH = "llama_4_scaling_beta"


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearScaling:
    """Linear RoPE scaling: every frequency is divided by `factor`."""

    factor: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Llama3Scaling:
    """Llama 3 RoPE scaling: low frequencies are divided by `factor`, middle ones interpolated."""

    factor: float
    low_freq_factor: float
    high_freq_factor: float
    original_max_position_embeddings: float


@dataclass(frozen=True, slots=True, kw_only=True)
class YarnScaling:
    """YaRN (arXiv:2309.00071): like Llama 3's scaling, with another ramp and scaled attention."""

    factor: float
    original_max_position_embeddings: float
    beta_fast: float = 32.0
    beta_slow: float = 1.0
    attention_factor: float | None = None
    mscale: float | None = None
    mscale_all_dim: float | None = None
    truncate: bool = True
    """Whether the ramp starts and ends at whole channels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LongRopeScaling:
    """LongRoPE (arXiv:2402.13753): per-frequency divisors for short and for long contexts."""

    factor: float
    original_max_position_embeddings: float
    short_factor: tuple[float, ...]
    long_factor: tuple[float, ...]
    attention_factor: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProportionalScaling:
    """Gemma 4's RoPE: only the highest frequencies are kept, and the others are zero."""

    partial_rotary_factor: float
    factor: float = 1.0


Scaling = LinearScaling | Llama3Scaling | YarnScaling | LongRopeScaling | ProportionalScaling

SCALINGS: Mapping[str, type[Scaling] | None] = {
    "default": None,
    # Dynamic scaling starts only beyond `max_position_embeddings`, which no sequence exceeds.
    "dynamic": None,
    "linear": LinearScaling,
    "llama3": Llama3Scaling,
    "yarn": YarnScaling,
    "longrope": LongRopeScaling,
    "proportional": ProportionalScaling,
}
"""The parameter class of each `rope_type`. Field names match those in `config.json`."""
LISTS = ("short_factor", "long_factor")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rotary:
    """One rotary embedding of a model."""

    theta: float
    dim: int
    """Number of leading channels of each head that are rotated."""
    scaling: Scaling | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryGrowth:
    """Llama 4's attention temperature: queries grow by `1 + beta ln(1 + position // period)`."""

    beta: float
    period: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerAttention:
    """The positional settings of one attention layer."""

    rotary: Rotary | None
    """None if the layer has no positional embedding (NoPE)."""
    window: int | None = None
    """Sliding-window size, including the current token. None means full causal attention."""
    query_growth: QueryGrowth | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Positions:
    """The positional features that a model family supports."""

    windows: bool = False
    """Whether layers may use sliding-window attention."""
    partial_rotary: bool = False
    """Whether `partial_rotary_factor` may leave channels of a head unrotated."""
    rotary_by_kind: bool = False
    """Whether sliding-window layers have their own rotary embedding."""
    linear: bool = False
    """Whether layers may use linear attention, which has no rotary embedding."""
    query_growth: bool = False
    """Whether queries grow with their position."""
    untruncated_yarn: bool = False
    """Whether YaRN's `truncate` may be false."""


def read_attention(config: Json, head_dim: int, positions: Positions) -> tuple[LayerAttention, ...]:
    """Parse the rotary embedding and window of every layer from a validated config."""
    kinds = layer_types(config)
    window = _window(config)
    uses_rope = config.get("no_rope_layers")
    if uses_rope is None:
        interval = config.get("no_rope_layer_interval", len(kinds) + 1)
        uses_rope = [(layer + 1) % interval for layer in range(len(kinds))]
    rotaries = {
        kind: _rotary(config, head_dim, kind if positions.rotary_by_kind else None)
        for kind in set(kinds)
    }
    return tuple(
        LayerAttention(
            rotary=rotaries[kind] if uses_rope[layer] and kind != LINEAR else None,
            window=window if kind == WINDOWED else None,
            query_growth=_query_growth(config) if positions.query_growth else None,
        )
        for layer, kind in enumerate(kinds)
    )


def position_problems(config: Json, positions: Positions) -> Iterator[str]:
    """Yield an error message for each unsupported layer type or rotary setting."""
    for key in ("layer_types", "no_rope_layers"):
        if (values := config.get(key)) and len(values) < config["num_hidden_layers"]:
            yield f"{key}: found {len(values)} entries, expected one for each layer"
            return
    kinds = layer_types(config)
    second = LINEAR if positions.linear else WINDOWED
    if other := sorted(set(kinds) - {FULL, second}):
        yield f"layer_types: found {other}, expected {FULL!r} or {second!r}"
        return
    if set(kinds) == {LINEAR}:
        yield f"layer_types: found only {LINEAR!r}, expected at least one {FULL!r}"
    if positions.query_growth and _GROWTH not in _rope_settings(config, None)[1]:
        yield f"rope_parameters.{_GROWTH}: found None, expected a number"
    if WINDOWED in kinds and not positions.windows and (window := _window(config)):
        yield (
            f"sliding_window: found {window} for layers from {kinds.index(WINDOWED)} on, expected "
            f"full attention in every layer of a {config['model_type']} model"
        )
    for kind in sorted(set(kinds)) if positions.rotary_by_kind else [None]:
        yield from _rotary_problems(config, kind, positions)


def yarn_mscale(factor: float, weight: float) -> float:
    """Return YaRN's multiplier for queries and keys, given the factor that extends the context."""
    return 0.1 * weight * math.log(factor) + 1.0 if factor > 1 else 1.0


def layer_types(config: Json) -> list[str]:
    """Return the attention type of each layer."""
    count = config["num_hidden_layers"]
    if kinds := config.get("layer_types"):
        return [FULL if kind == "attention" else kind for kind in kinds[:count]]  # Granite's name
    if period := config.get("full_attention_interval"):
        return [LINEAR if (layer + 1) % period else FULL for layer in range(count)]
    if config.get("sliding_window") is None or not config.get("use_sliding_window", True):
        return [FULL] * count
    first = config.get("max_window_layers", 0)
    interval = config.get("sliding_window_pattern", count + 1)
    is_full = [layer < first or (layer + 1) % interval == 0 for layer in range(count)]
    return [FULL if full else WINDOWED for full in is_full]


def _window(config: Json) -> int | None:
    """Return the sliding-window size, or None if it is off or covers the whole context."""
    # Qwen and SmolLM3 have a `use_sliding_window` flag. Other families use any window they set.
    window: int | None = config.get("sliding_window")
    is_effective = window is not None and window < config["max_position_embeddings"]
    return window if is_effective and config.get("use_sliding_window", True) else None


def _rotary(config: Json, head_dim: int, layer_type: str | None) -> Rotary:
    """Parse the model's rotary embedding, or that of one layer type."""
    _, rope = _rope_settings(config, layer_type)
    kind = SCALINGS[rope["rope_type"]]
    known = {field.name for field in fields(kind)} if kind else set()
    kwargs: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in rope.items()
        if name in known
    }
    return Rotary(
        theta=float(rope["rope_theta"]),
        dim=int(head_dim * (1 if kind is ProportionalScaling else rope["partial_rotary_factor"])),
        scaling=kind(**kwargs) if kind else None,
    )


def _query_growth(config: Json) -> QueryGrowth | None:
    _, rope = _rope_settings(config, None)
    growth = QueryGrowth(beta=float(rope[_GROWTH]), period=rope["original_max_position_embeddings"])
    return growth if growth.beta else None


def _rotary_problems(config: Json, layer_type: str | None, positions: Positions) -> Iterator[str]:
    """Yield an error message for each unsupported rotary setting."""
    key, rope = _rope_settings(config, layer_type)
    if nested := sorted(name for name, value in rope.items() if isinstance(value, dict)):
        yield f"{key}: found separate settings for {nested}, expected one for all layers"
        return
    if rope["rope_type"] not in SCALINGS:
        yield f"{key}.rope_type: found {rope['rope_type']!r}, expected one of {sorted(SCALINGS)}"
        return
    fixed: dict[str, Any] = {} if positions.untruncated_yarn else {"truncate": True}
    if not positions.partial_rotary and rope["rope_type"] != "proportional":
        fixed["partial_rotary_factor"] = 1.0
    for name, expected in fixed.items():
        if rope.get(name, expected) != expected:
            yield f"{key}.{name}: found {rope[name]}, expected {expected}"
    kind = SCALINGS[rope["rope_type"]]
    for field in fields(kind) if kind else ():
        if field.name not in rope and field.default is not MISSING:
            continue
        value = rope.get(field.name)
        is_list = field.name in LISTS
        numbers = value if isinstance(value, list) else [value]
        if is_list != isinstance(value, list) or not all(
            isinstance(n, int | float) for n in numbers
        ):
            wanted = "a list of numbers" if is_list else "a number"
            yield f"{key}.{field.name}: found {value!r}, expected {wanted}"


def _rope_settings(config: Json, layer_type: str | None) -> tuple[str, dict[str, Any]]:
    """Return the config key and the rotary settings, with the values that transformers derives.

    transformers 5 stores them in `rope_parameters`, nested by layer type if they differ. Earlier
    versions use `rope_theta` and `rope_scaling`, and the latter does not apply to sliding-window
    layers.
    """
    key = "rope_parameters" if config.get("rope_parameters") else "rope_scaling"
    rope = config.get(key) or {}
    theta = config.get("rope_theta")
    if layer_type in rope:
        key = f"{key}.{layer_type}"
        rope = rope[layer_type]
    elif layer_type == WINDOWED:
        rope = {}
        theta = config.get("rope_local_base_freq", theta)
    rope = {name: value for name, value in rope.items() if value is not None}
    max_positions = config["max_position_embeddings"]
    original = config.get("original_max_position_embeddings") or rope.get(
        "original_max_position_embeddings", max_positions
    )
    kind = rope.get("rope_type") or rope.get("type") or "default"
    if "short_factor" in rope:
        kind = "longrope"  # Phi-3 configs have used other names for it.
    derived = {"factor": max_positions / original} if kind in ("yarn", "longrope") else {}
    partial = config.get("partial_rotary_factor") or 1.0
    defaults = {"rope_theta": theta or 10000.0, "partial_rotary_factor": partial, **derived}
    fixed = {"rope_type": kind, "original_max_position_embeddings": original}
    return key, {**defaults, **rope, **fixed}
