"""The `ClassLabel` columns of the `datasets` library, which store each name as an index."""

import json
from collections.abc import Mapping
from typing import Any

ClassNames = Mapping[str, list[str]]
"""Column -> the names of its classes."""


class ClassIndex(int):
    """The index of a class. It counts as its `name` wherever text is expected."""

    name: str


def class_names(schema: Any) -> ClassNames:  # pyarrow has no type annotations
    """Read the class names that `datasets` stored in an Arrow schema's metadata, if any."""
    try:
        features = json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
        return {
            column: list(map(str, feature["names"]))
            for column, feature in features.items()
            if isinstance(feature, dict) and isinstance(feature.get("names"), list)
        }
    except (KeyError, TypeError, AttributeError, ValueError, RecursionError):
        return {}


def with_class_names(row: Any, names: ClassNames) -> Any:
    """Attach its name to each class index of a row. An unlabeled row's -1 stays as it is."""
    if not isinstance(row, dict):
        return row
    for column, classes in names.items():
        if isinstance(index := row.get(column), int) and 0 <= index < len(classes):
            row[column] = ClassIndex(index)
            row[column].name = classes[index]
    return row
