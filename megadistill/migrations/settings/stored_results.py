"""Reads a recipe's `results.json` of format 7 or earlier."""

from collections.abc import Collection
from typing import Any

_FIELDS = ("models", "metrics", "conversations", "examples")
"""The fields that hold tables with an entry per model."""


def current_results(results: dict[str, Any]) -> dict[str, Any]:
    """Remove the blank entries of the `omitted` models, and name a model that did not qualify."""
    omitted = results.get("omitted") or ()
    if "passed" not in results:
        model = results.get("model_dir")
        results = results | {
            "passed": bool(model),
            "model_dir": model or results.get("closest_dir"),
        }
    return {
        name: _without(value, omitted) if name in _FIELDS else value
        for name, value in results.items()
        if name not in ("omitted", "closest_dir")
    }


def _without(value: Any, omitted: Collection[str]) -> Any:
    if isinstance(value, list):
        return [_without(item, omitted) for item in value]
    if not isinstance(value, dict):
        return value
    if "base" in value:  # Every table has an entry for the base model.
        return {model: entry for model, entry in value.items() if model not in omitted}
    return {key: _without(child, omitted) for key, child in value.items()}
