"""The `ClassLabel` columns of the `datasets` library, which store each name as an index."""

import json
from collections.abc import Mapping
from typing import Any

ClassNames = Mapping[str, list[str]]
"""Column -> the names of its classes. The column holds one class or a list of them."""


class ClassIndex(int):
    """The index of a class. It counts as its `name` wherever text is expected."""

    name: str


class NoClass(int):
    """An index that names no class, such as the -1 of an unlabeled row. It is never an answer."""


def class_names(schema: Any) -> ClassNames:  # pyarrow has no type annotations
    """Read the class names that `datasets` stored in an Arrow schema's metadata, if any."""
    try:
        features = json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
        return {column: names for column, one in features.items() if (names := _names(one))}
    except KeyError, TypeError, AttributeError, ValueError, RecursionError:
        return {}


def _names(feature: Any) -> list[str]:
    if isinstance(feature, list) and feature:  # Before version 4, `[feature]` was a list type.
        feature = feature[0]
    elif isinstance(feature, dict) and "_type" in feature:
        feature = feature.get("feature", feature)
    names = feature.get("names") if isinstance(feature, dict) else None
    return list(map(str, names)) if isinstance(names, list) else []


def with_class_names(row: Any, names: ClassNames) -> Any:
    """Attach its name to each class index of a row, and mark the indices that have none."""
    if isinstance(row, dict):
        for column in names.keys() & row.keys():
            row[column] = _named(row[column], names[column])
    return row


def _named(value: Any, classes: list[str]) -> Any:
    if isinstance(value, list):
        return [_named(member, classes) for member in value]
    if not isinstance(value, int):
        return value
    if not 0 <= value < len(classes):
        return NoClass(value)
    index = ClassIndex(value)
    index.name = classes[value]
    return index
