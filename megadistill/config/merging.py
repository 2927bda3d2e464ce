"""The rule by which later settings are merged into earlier ones, in files and overrides alike."""

import re
from typing import Any

REPLACE = "_replace_"
"""The key with which a mapping replaces the earlier section, instead of being merged into it."""


def merge(old: Any, new: Any, key: str = "") -> Any:
    """Merge mappings key by key, and a mapping of indexes into a list. Other values replace.

    So does a mapping of another `kind`, or one with `REPLACE`. That key stays in the result, which
    may in turn be merged into other settings. Raises `ValueError`, which starts with `key`.
    """
    if not isinstance(new, dict) or is_replacement(new, key):
        return new
    if isinstance(old, list) and new and all(map(_is_index, new)):
        items = list(old)
        for name, value in new.items():
            index = list_index(old, name, key)
            items[index] = merge(items[index], value, _join(key, name))
        return items
    if not isinstance(old, dict) or new.get("kind", old.get("kind")) != old.get("kind"):
        return new
    return old | {name: merge(old.get(name), new[name], _join(key, name)) for name in new}


def is_replacement(section: dict[str, Any], key: str) -> bool:
    """Return whether a mapping asks to replace the earlier section at `key`."""
    answer = section.get(REPLACE, False)
    if not isinstance(answer, bool):
        raise ValueError(f"{_join(key, REPLACE)}: found {answer!r}, expected true or false")
    return answer


def without_markers(tree: Any) -> Any:
    """Return a copy of merged settings without `REPLACE`."""
    if isinstance(tree, dict):
        return {name: without_markers(value) for name, value in tree.items() if name != REPLACE}
    return [without_markers(item) for item in tree] if isinstance(tree, list) else tree


def allow_marker(schema: Any) -> None:
    """Let every mapping in a JSON schema have `REPLACE`, so that editors accept it."""
    if isinstance(schema, dict | list):
        for part in schema.values() if isinstance(schema, dict) else schema:
            allow_marker(part)
    if not isinstance(schema, dict) or schema.get("type") != "object":
        return
    schema.setdefault("properties", {})[REPLACE] = {"type": "boolean"}
    patterns = schema.get("patternProperties", {})
    for pattern in [one for one in patterns if re.search(one, REPLACE)]:
        patterns[f"^(?!{REPLACE}$){pattern.removeprefix('^')}"] = patterns.pop(pattern)
    if "const" in schema.get("propertyNames", {}):
        schema["propertyNames"] = {"enum": [schema["propertyNames"]["const"], REPLACE]}


def list_index(items: list[Any], name: object, key: str) -> int:
    """Return the index that a part of a dotted key stands for. Raises `ValueError`."""
    if _is_index(name) and -len(items) <= int(str(name)) < len(items):
        return int(str(name))
    expected = f"an index from 0 to {len(items) - 1}" if items else "no index, since it is empty"
    raise ValueError(
        f"{key}: found {name!r} after this list, expected {expected}. To add an item, give the "
        "whole list."
    )


def _is_index(name: object) -> bool:
    return re.fullmatch("-?[0-9]+", str(name)) is not None


def _join(key: str, name: object) -> str:
    return f"{key}.{name}" if key else str(name)
