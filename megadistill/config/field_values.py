"""The type of `where`, which maps the fields of a row to the values that select it."""

import json
from typing import Annotated

from pydantic import BeforeValidator


def _with_dotted_keys(tree: object) -> object:
    """Flatten `{a: {b: 1}}`, which the override `a.b=1` also gives, to `{"a.b": "1"}`."""
    if not isinstance(tree, dict):
        return tree
    flat: dict[object, object] = {}
    for key, value in tree.items():
        if value and isinstance(nested := _with_dotted_keys(value), dict):
            flat |= {f"{key}.{name}": member for name, member in nested.items()}
        else:
            flat[key] = json.dumps(value) if isinstance(value, int | float) else value
    return flat


FieldValues = Annotated[dict[str, str], BeforeValidator(_with_dotted_keys)]
"""Values of a row's fields, as text. A nested field is a dotted name or a nested mapping."""
