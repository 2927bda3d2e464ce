"""Finds the JSON value in an answer, and flattens it into comparable fields."""

import json
import re
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.structured_answers import json_text
from megadistill.evaluate.answers.text import normalize

Json = dict[str, Any] | list[Any]
FieldPath = tuple[str, ...]
"""The keys that lead to a field."""

MAX_DEPTH = 64
"""Nesting depth above which a value comes from a looping answer."""
_START = re.compile(r'\{\s*["}]|\[')
_FENCE = re.compile(r"```(.*?)```", re.DOTALL)
_DECODER = json.JSONDecoder(parse_constant=str, strict=False)


def find_json(text: str, kind: type[Json]) -> Json | None:
    """Find the last object or array, as `kind` says. One in a code fence takes precedence."""
    if isinstance(whole := whole_json(text), kind):  # Its strings may contain code fences.
        return whole
    for part in (*reversed(_FENCE.findall(text)), text):
        if values := [value for value in outer_values(part) if isinstance(value, kind)]:
            return values[-1]
    return None


def whole_json(text: str) -> Json | None:
    """Parse a text that is nothing but an object or an array, with or without a code fence."""
    try:
        value = _DECODER.decode(re.sub(r"\A```\w*|```\Z", "", text.strip()))
    except ValueError, RecursionError:
        return None
    return value if isinstance(value, dict | list) and _is_shallow(value) else None


def whole_value(text: str) -> Json | None:
    """Parse a text that is nothing but an object or an array, in JSON, Python or NumPy notation."""
    if (value := whole_json(text)) is not None:
        return value
    try:
        return whole_json(json_text(parsed(text)))  # Tuples become lists.
    except BadRowError:  # A loop has written thousands of brackets.
        return None


def find_value(text: str, kind: type[Json]) -> Json | None:
    """Find an object or an array as `find_json` does, or in Python notation."""
    opening, closing = "{}" if kind is dict else "[]"
    value = whole_value(text[text.find(opening) : text.rfind(closing) + 1])
    return find_json(text, kind) if value is None else value


def reference_json(text: str) -> Json | None:
    """Find the value of a reference. Within prose, only an object counts, since `[1]` may cite."""
    whole = whole_value(text)
    return find_json(text, dict) if whole is None else whole


def outer_values(text: str) -> Iterator[Json]:
    """Yield the complete objects and arrays of a text that are not inside another."""
    position = 0
    while start := _START.search(text, position):
        try:
            value, position = _DECODER.raw_decode(text, start.start())
        except json.JSONDecodeError as error:
            # Skip what was read, so that a part of a truncated value does not count as the whole.
            position = max(error.pos, start.start() + 1)
        except ValueError, RecursionError:  # A loop has written thousands of digits or brackets.
            return
        else:
            if _is_shallow(value):
                yield value


def _is_shallow(value: Any, depth: int = MAX_DEPTH) -> bool:
    if not isinstance(value, dict | list):
        return True
    members = value.values() if isinstance(value, dict) else value
    return depth > 0 and all(_is_shallow(member, depth - 1) for member in members)


def flatten(
    value: Json, names: Sequence[str] | None = None, *, case_sensitive: bool = False
) -> dict[FieldPath, Hashable]:
    """Map the path of each field to a comparable value, keeping only the fields within `names`.

    Nested objects are opened, and a list is one field. The elements of an outermost array are
    fields named by their position.
    """
    if isinstance(value, list):
        value = {str(position): member for position, member in enumerate(value)}
    return {
        path: comparable(leaf, case_sensitive)
        for path, leaf in _leaves(value, ())
        if names is None or any(f"{'.'.join(path)}.".startswith(f"{name}.") for name in names)
    }


def _leaves(members: dict[str, Any], parent: FieldPath) -> Iterator[tuple[FieldPath, Any]]:
    for key, member in members.items():
        if isinstance(member, dict) and member:
            yield from _leaves(member, (*parent, key))
        else:
            yield (*parent, key), member


def comparable(value: Any, case_sensitive: bool) -> Hashable:
    """Convert a JSON value so that 1 equals 1.0, but neither `true` nor `"1"`."""
    if isinstance(value, dict):
        return frozenset((key, comparable(one, case_sensitive)) for key, one in value.items())
    if isinstance(value, list):
        return tuple(comparable(member, case_sensitive) for member in value)
    if isinstance(value, str):
        return normalize(value, case_sensitive=case_sensitive)
    return (bool, value) if isinstance(value, bool) else value
