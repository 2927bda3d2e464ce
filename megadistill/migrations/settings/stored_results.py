"""Reads the `results.json` of format 7, which has blank entries for models that were not made."""

from collections.abc import Collection
from typing import Any

_FIELDS = ("models", "metrics", "conversations", "examples")
"""The fields that hold tables with an entry per model."""


def without_blank_models(results: dict[str, Any]) -> dict[str, Any]:
    """Remove `omitted`, and the entries of the models that it lists."""
    omitted = results.get("omitted") or ()
    return {
        name: _without(value, omitted) if name in _FIELDS else value
        for name, value in results.items()
        if name != "omitted"
    }


def _without(value: Any, omitted: Collection[str]) -> Any:
    if isinstance(value, list):
        return [_without(item, omitted) for item in value]
    if not isinstance(value, dict):
        return value
    if "base" in value:  # Every table has an entry for the base model.
        return {model: entry for model, entry in value.items() if model not in omitted}
    return {key: _without(child, omitted) for key, child in value.items()}
