"""Normalizes tool definitions and tool calls to the form that chat templates expect."""

import re
from functools import lru_cache
from typing import Any

from megadistill.config.rows import Tool
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import is_blank, json_value

ARGUMENTS = ("arguments", "parameters", "input", "args")
_THOUGHT = re.compile(r"\s*<think>(.*?)</think>", re.DOTALL)
_TAGGED_CALL = re.compile(r"<tool_call>((?:(?!<tool_call>).)*?)</tool_call>", re.DOTALL)


def read_tools(value: Any, name: str, *, is_padded: bool = False) -> tuple[Tool, ...]:
    """Parse tool definitions, given as a list or as JSON text. Raises `BadRowError`."""
    if isinstance(value, str):
        return _tools_in_text(value, name)
    items = value if isinstance(value, list | tuple) else [value]
    return tuple(_tool(_structure(item, is_padded=is_padded), name) for item in items)


def are_tools(value: Any) -> bool:
    """Return whether a value is a list of functions' definitions, or its JSON text."""
    tools = parsed(value)
    return isinstance(tools, list) and all(_function(parsed(tool)) for tool in tools)


@lru_cache(maxsize=256)  # The rows of a dataset often share their tools.
def _tools_in_text(text: str, name: str) -> tuple[Tool, ...]:
    value = parsed(text)
    return read_tools([value] if isinstance(value, str) else value, name)


def _tool(tool: Any, name: str) -> Tool:
    function = _function(tool)
    if function is None and isinstance(tool, dict) and tool.get("type") not in (None, "function"):
        why = (
            f"has a tool of type {tool['type']!r} in {name!r}, which only its provider can run. "
            "Define it as a function with a `name` and `parameters`, or list the field in `ignore`"
        )
        raise BadRowError("bad_tools", why)
    if function is None:
        why = (
            f"has the tool {str(tool)[:60]!r} in {name!r}, expected a JSON object with the "
            "function's `name` and `parameters`. If these are not tools, list the field in `ignore`"
        )
        raise BadRowError("bad_tools", why)
    is_bare = function is tool
    function = {
        "parameters" if key == "input_schema" else key: _without_null_properties(value)
        for key, value in function.items()
        if value is not None and not (is_bare and key == "type")
    }
    if isinstance(function.get("parameters"), str):
        function["parameters"] = parsed(function["parameters"])
    wrapper = {"type": "function"} if is_bare or "type" not in tool else tool
    return {**wrapper, "function": function}


def _without_null_properties(schema: Any) -> Any:
    """Drop the padding from a schema that was exported from Parquet. No property is ever null."""
    properties = schema.get("properties") if isinstance(schema, dict) else None
    is_padded = isinstance(properties, dict) and None in properties.values()
    return json_value(schema, is_padded=True) if is_padded else schema


def read_calls(value: Any, name: str, *, is_padded: bool = False) -> list[dict[str, Any]]:
    """Parse one tool call or a list of parallel calls. Raises `BadRowError`."""
    value = _structure(value, is_padded=is_padded)
    return [_call(parsed(call), name) for call in (value if isinstance(value, list) else [value])]


def is_call_list(value: Any) -> bool:
    """Return whether a value is one or more objects of only a name and arguments, as in xLAM."""
    calls = value if isinstance(value, list) else [value]
    return bool(calls) and all(_is_call(_function(parsed(call)) or {}) for call in calls)


def _is_call(function: dict[str, Any]) -> bool:
    keys = function.keys() - {"name", "id", "type"}
    if len(keys) != 1 or keys.isdisjoint(ARGUMENTS):
        return False
    return isinstance(parsed(function[keys.pop()]) or {}, dict)


def read_call_turn(value: Any, name: str, *, is_padded: bool = False) -> dict[str, Any]:
    """Parse the value of a `function_call` or `tool_call` turn into an assistant turn.

    LLaMA-Factory allows a thought before the calls, and text around calls in `<tool_call>` tags.
    """
    turn: dict[str, Any] = {"role": "assistant", "content": ""}
    if isinstance(value, str) and (thought := _THOUGHT.match(value)):
        if thought[1].strip():
            turn["reasoning_content"] = thought[1].strip("\n")
        value = value[thought.end() :]
    is_text = isinstance(value, str) and isinstance(parsed(value), str)
    if is_text and (tagged := _TAGGED_CALL.findall(value)):
        turn["content"] = _TAGGED_CALL.sub("", value).strip()
        return turn | {"tool_calls": [call for text in tagged for call in read_calls(text, name)]}
    return turn | {"tool_calls": read_calls(value, name, is_padded=is_padded)}


def _call(call: Any, name: str) -> dict[str, Any]:
    function = _function(call)
    if function is not None:
        given = (function.get(key) for key in ARGUMENTS)
        arguments: Any = next((_structure(value) for value in given if not is_blank(value)), {})
        if isinstance(arguments, dict):
            identity = {} if is_blank(call.get("id")) else {"id": str(call["id"])}
            function = {"name": function["name"], "arguments": arguments}
            return {**identity, "type": "function", "function": function}
    why = (
        f"has the tool call {str(function or call)[:100]!r} in {name!r}, expected a `name`, and "
        "`arguments` that are a JSON object"
    )
    raise BadRowError("bad_tool_call", why)


def _function(value: Any) -> dict[str, Any] | None:
    """Return the object that has the function's name: `value`, or its `function`."""
    function = parsed(value.get("function") or value) if isinstance(value, dict) else None
    is_named = isinstance(function, dict) and isinstance(function.get("name"), str)
    return function if is_named and function["name"] else None  # type: ignore[index]


def _structure(value: Any, *, is_padded: bool = False) -> Any:
    """Return a value as JSON values. A null inside JSON text is the user's, and never padding."""
    return json_value(parsed(value), is_padded=is_padded and not isinstance(value, str))
