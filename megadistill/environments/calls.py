"""Checks a model's tool calls against the tools' definitions, and formats their results."""

from collections.abc import Mapping, Sequence
from typing import Any

from megadistill.config.rows import Tool
from megadistill.environments.protocol import Call

_TYPES: Mapping[str, tuple[type, ...]] = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "array": (list, tuple),
}
"""The JSON types that are checked. transformers calls every class that it lacks an `object`."""


def call_problem(call: Call, tools: Sequence[Tool]) -> str | None:
    """Tell the model why a call cannot be executed, or return None if it can."""
    if isinstance(call.arguments, str):
        return "The tool call is malformed."
    definitions = {tool["function"]["name"]: tool["function"]["parameters"] for tool in tools}
    if call.name not in definitions:
        return f"Tool {call.name:.80} not found."
    properties = definitions[call.name]["properties"]
    required = definitions[call.name].get("required", ())
    for name, value in call.arguments.items():
        if name not in properties:
            return f"Unknown argument {name:.80}. The tool takes {', '.join(properties) or 'none'}."
        if value is None and (name not in required or properties[name].get("nullable")):
            continue
        if expected := _unmet_type(value, properties[name]):
            return f"Argument {name} must be {expected}."
    missing = [name for name in required if name not in call.arguments]
    return f"Missing argument {', '.join(missing)}." if missing else None


def _unmet_type(value: Any, schema: Mapping[str, Any]) -> str | None:
    """Describe the expected values if `value` is not one of them. Items are not checked."""
    declared = schema.get("type", "object")
    kinds = [declared] if isinstance(declared, str) else declared
    if all(kind in _TYPES and type(value) not in _TYPES[kind] for kind in kinds):
        return f"of type {' or '.join(kinds)}"
    if "enum" in schema and "array" not in kinds and value not in schema["enum"]:
        return f"one of {', '.join(map(str, schema['enum']))}"
    return None


def error_result(message: str) -> str:
    """Format an error as a tool's result, as TRL does."""
    return str({"error": message})


def as_output(text: str, max_chars: int | None = None) -> str:
    """Truncate text, and replace unpaired surrogates, which tokenizers reject."""
    if max_chars is not None and len(text) > max_chars:
        text = f"{text[:max_chars]}\n[{len(text) - max_chars} more characters were truncated]"
    return text.encode(errors="replace").decode()
