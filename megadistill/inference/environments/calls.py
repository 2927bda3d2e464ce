"""Checks a model's tool calls against the tools' definitions, which TRL does not do.

The rules are those of JSON Schema, and cover the items of lists and dictionaries. `null` needs an
optional type or a default of None.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, repeat
from typing import Any

from jsonschema import Draft202012Validator
from jsonschema.exceptions import best_match

from megadistill.config.rows import Tool
from megadistill.inference.environments.protocol import Call

Schema = Mapping[str, Any]


def call_problem(call: Call, tools: Sequence[Tool]) -> str | None:
    """Tell the model why a call cannot be executed, or return None if it can."""
    if isinstance(call.arguments, str):
        return "The tool call is malformed."
    if (parameters := _parameters(tools).get(call.name)) is None:
        return f"Tool {call.name:.80} not found."
    properties = parameters["properties"]
    for name, value in call.arguments.items():
        if name not in properties:
            return f"Unknown argument {name:.80}. The tool takes {', '.join(properties) or 'none'}."
        validator = Draft202012Validator(_standard(properties[name]))
        try:
            error = best_match(validator.iter_errors(value))
        except RecursionError:
            return f"Argument {name} is nested too deeply."
        if error is not None:
            place = "".join(f"[{key!r:.80}]" for key in error.absolute_path)
            return f"Argument {name}{place} must be {_expected(error.schema)}."
    missing = [name for name in parameters.get("required", ()) if name not in call.arguments]
    return f"Missing argument {', '.join(missing)}." if missing else None


def typed_arguments(call: Call, tools: Sequence[Tool]) -> dict[str, Any]:
    """Return a valid call's arguments, with `2` for `2.0` wherever an integer is declared."""
    assert not isinstance(call.arguments, str)
    properties = _parameters(tools)[call.name]["properties"]
    return {
        name: _with_integers(value, _standard(properties[name]))
        for name, value in call.arguments.items()
    }


def _parameters(tools: Sequence[Tool]) -> dict[str, Schema]:
    return {tool["function"]["name"]: tool["function"]["parameters"] for tool in tools}


def _standard(schema: Schema) -> Schema:
    """Translate a schema that transformers wrote into standard JSON Schema."""
    result = dict(schema)
    if "array" in _types(schema):  # A docstring's choices may describe the list or its items.
        result.pop("enum", None)
    for key in result.keys() & {"items", "additionalProperties"}:
        result[key] = _standard(result[key])
    for key in result.keys() & {"anyOf", "prefixItems"}:
        result[key] = list(map(_standard, result[key]))
    if "type" in result:
        result["type"] = _types(schema)
    if result.pop("nullable", False):
        nulls = {"type": "null", "enum": None, "anyOf": {"type": "null"}}
        result |= {key: [*result[key], nulls[key]] for key in result.keys() & nulls}
    return result


def _types(schema: Schema) -> list[str]:
    declared = schema.get("type", [])
    return [declared] if isinstance(declared, str) else list(declared)


def _expected(schema: Schema) -> str:
    if "enum" in schema:
        return f"one of {', '.join(map(str, schema['enum']))}"
    if "anyOf" in schema:
        return ", or ".join(map(_expected, schema["anyOf"]))
    return f"of type {' or '.join(_types(schema))}"


def _with_integers(value: Any, schema: Schema) -> Any:
    choices = (one for one in schema.get("anyOf", ()) if Draft202012Validator(one).is_valid(value))
    schema = next(choices, schema)
    types = _types(schema)
    if isinstance(value, float) and "integer" in types and "number" not in types:
        return int(value)
    if isinstance(value, list) and "array" in types:
        schemas = chain(schema.get("prefixItems", ()), repeat(schema.get("items", {})))
        return list(map(_with_integers, value, schemas, strict=False))
    if isinstance(value, dict) and (inner := schema.get("additionalProperties")):
        return {key: _with_integers(item, inner) for key, item in value.items()}
    return value
