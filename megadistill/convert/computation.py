"""Compares the settings that make models with equal shapes compute differently, without torch."""

from pathlib import Path

from megadistill.convert.families import text_family
from megadistill.convert.positions import FULL, WINDOWED
from megadistill.resolve import resolve
from megadistill.support.model_files import read_settings
from megadistill.support.text_config import text_config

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
    first, other = (resolve("model", str(one), files=["config.json"]) for one in (first, other))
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
    return {key: config.get(key) for key in COMPUTATION} | defaults | rope
