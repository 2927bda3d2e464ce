"""Derives the JSON schemas of tools from their functions. Only worker processes import this."""

import os
import sys
from typing import Any, Literal, get_args, get_origin, get_type_hints, is_typeddict

from megadistill.common.utils.extensions import ExtensionError
from megadistill.common.utils.media_packages import NATIVE_MODULES
from megadistill.common.utils.signatures import signature_of
from megadistill.config.rows import Tool
from megadistill.inference.environments.convention import Function

_JSON_CLASSES = (str, int, float, bool, list, tuple, dict, type(None), Any)


def definition(function: Function) -> Tool:
    """Return the definition that transformers would pass to a chat template."""
    # transformers would spend seconds on importing these. This process plays no episode.
    if "transformers" not in sys.modules:  # Otherwise, it has already found them.
        for package in ("torch", *NATIVE_MODULES):
            sys.modules.setdefault(package, None)  # type: ignore[arg-type]
    os.environ["TRANSFORMERS_NO_ADVISORY_WARNINGS"] = "1"
    from transformers.utils.chat_template_utils import get_json_schema  # noqa: PLC0415

    try:
        return get_json_schema(function)
    except Exception as error:  # noqa: BLE001 - evaluating a type hint can raise anything
        key = "tools"
        advice = "A tool needs type hints and a docstring with an `Args:` section."
        if hasattr(function, "__self__"):
            key = "import_path"
            advice += " Every public method is a tool, except `reset`, `get_reward` and "
            advice += "`step(self, text: str) -> str | None`."
        reason = str(error).rstrip(".!")
        raise ExtensionError(f"{key}: tool {function.__name__!r}: {reason}. {advice}") from None


def checked_definition(function: Function) -> Tool:
    """Return the definition against which calls are checked.

    It allows None where that is the default. It also leaves out the types of parameters such as
    paths and enums, since transformers calls every class that it does not know an `object`.
    """
    tool = definition(function)
    hints = get_type_hints(function)
    parameters = signature_of(function).parameters
    properties = tool["function"]["parameters"]["properties"]
    for name, schema in properties.items():
        if name in parameters and parameters[name].default is None:
            schema["nullable"] = True
        if not _is_json(hints.get(name)):
            kept = {"enum", "nullable"}
            if schema.get("type") == "array" or get_origin(hints.get(name)) is dict:
                kept.add("type")
            properties[name] = {key: schema[key] for key in kept & schema.keys()}
    return tool


def _is_json(hint: Any) -> bool:
    if origin := get_origin(hint):
        return origin is Literal or all(map(_is_json, get_args(hint)))
    return hint in _JSON_CLASSES or is_typeddict(hint)
