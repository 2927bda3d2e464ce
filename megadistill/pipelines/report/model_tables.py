"""Blank entries for the models that were not made, in the tables that have an entry per model.

Such a table, like a conversation check's `scores`, is recognized by its entry for the base model.
Unlike a `Figure`, its values cannot say that they are missing.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any

Table = dict[str, Any]
FIELDS = ("models", "conversations", "examples")
"""The fields of an outcome that hold these tables."""


class ModelTable(dict[str, Any]):
    """A table that iterates over the measured models, and also answers lookups of the others."""

    blanks: Mapping[str, Any] = {}

    def __missing__(self, key: str) -> Any:
        return self.blanks[key]


def with_blank_lookups(value: Any, omitted: Collection[str]) -> Any:
    """Make every table in `value` return a blank entry for each omitted model."""

    def extend(table: Table) -> Table:
        extended = ModelTable(table)
        extended.blanks = dict.fromkeys(omitted, _blank(table["base"], math.nan))
        return extended

    return _map_tables(value, extend)


def with_blank_entries(results: Table) -> Table:
    """Add the omitted models to the tables of `results.json`, since JSON has no other lookups."""
    omitted = results["omitted"]

    def extend(table: Table) -> Table:
        return table | dict.fromkeys(omitted, _blank(table["base"], None))

    return results | {name: _map_tables(results[name], extend) for name in FIELDS}


def without_blank_entries(results: Table) -> Table:
    """Undo `with_blank_entries`."""
    if not isinstance(omitted := results.get("omitted"), dict):
        return results

    def measured(table: Table) -> Table:
        return {model: value for model, value in table.items() if model not in omitted}

    names = results.keys() & FIELDS
    return results | {name: _map_tables(results[name], measured) for name in names}


def _map_tables(value: Any, change: Callable[[Table], Table]) -> Any:
    if isinstance(value, dict) and "base" in value:
        return change(value)
    return _map_children(value, lambda child: _map_tables(child, change))


def _blank(like: Any, number: float | None) -> Any:
    """Return an empty value of the same shape as `like`, with `number` in place of each float."""
    if isinstance(like, float):
        return number
    if isinstance(like, str | int | list | tuple):
        return type(like)()
    return _map_children(like, lambda child: _blank(child, number))


def _map_children(value: Any, change: Callable[[Any], Any]) -> Any:
    if isinstance(value, dict):
        return {key: change(child) for key, child in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(change, value))
    if is_dataclass(value) and not isinstance(value, type):
        children = {field.name: change(getattr(value, field.name)) for field in fields(value)}
        return replace(value, **children)
    return value
