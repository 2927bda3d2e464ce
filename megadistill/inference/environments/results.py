"""Converts a tool's result to text for the model, and to JSON for reward functions."""

import json
from typing import Any

MAX_LIST_CHARS = 2**20
"""Length of a list's JSON after which its items are neither sent to the trainer nor stored."""


def error_result(message: str) -> str:
    """Format an error as a tool's result, as TRL does."""
    return str({"error": message})


def as_output(text: str, max_chars: int | None = None) -> str:
    """Truncate text, and replace unpaired surrogates, which tokenizers reject."""
    if max_chars is not None and len(text) > max_chars:
        text = f"{text[:max_chars]}\n[{len(text) - max_chars} more characters were truncated]"
    return text.encode(errors="replace").decode()


def as_json_list(result: list[Any]) -> list[Any]:
    """Convert a list's items to JSON values. What JSON cannot hold becomes text."""
    items = []
    length = 0
    for item in result:
        try:
            text = json.dumps(item, default=_plain_value)
        except TypeError, ValueError, RecursionError:  # A tuple is a key, or there is a cycle.
            text = json.dumps(str(item))
        length += len(text)
        if length > MAX_LIST_CHARS:
            break
        items.append(json.loads(text))
    return items


def _plain_value(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)
