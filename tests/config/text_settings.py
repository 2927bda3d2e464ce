"""Finds every setting that can hold free text, in every kind of configuration."""

from annotationlib import Format, get_annotations
from collections.abc import Iterator
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import JsonValue

from megadistill.config import KINDS
from megadistill.config.custom import ImportPath
from megadistill.config.fields import Config


def settings(table: str) -> list[str]:
    """Turn `Class key key; Class key` into names of the form `Class.key`."""
    rows = map(str.split, table.split(";"))
    return [f"{section}.{key}" for section, *keys in rows for key in keys]


IN_JOB_SCRIPT = settings(
    "ClusterConfig environment modules scratch; ContainerConfig image mounts options python"
)
"""The settings whose variables the job expands."""


def text_settings() -> set[str]:
    """List the settings as `Class.key`, each under the class that declares it."""
    found = set()
    seen = set()
    waiting = list(KINDS.values())
    while waiting:
        section = waiting.pop()
        if section in seen:
            continue
        seen.add(section)
        for key, field in section.model_fields.items():
            types = list(_leaf_types(field.rebuild_annotation()))
            waiting += [one for one in types if isinstance(one, type) and issubclass(one, Config)]
            if any(one in (str, Any, JsonValue) for one in types):
                owner = next(
                    c
                    for c in section.__mro__
                    if key in get_annotations(c, format=Format.FORWARDREF)
                )
                found.add(f"{owner.__name__}.{key}")
    return found


def _leaf_types(annotation: Any) -> Iterator[Any]:
    """Yield the types of a setting's values, without names that a pattern or a choice restricts."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        details = [d for one in arguments[1:] for d in getattr(one, "metadata", [one])]
        if annotation != ImportPath and not any(getattr(d, "pattern", None) for d in details):
            yield from _leaf_types(arguments[0])
    elif origin is None:
        yield annotation
    elif origin is not Literal:
        for argument in arguments[1:] if origin is dict else arguments:
            yield from _leaf_types(argument)
