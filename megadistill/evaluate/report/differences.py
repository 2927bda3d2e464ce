"""Finds the settings in which runs differ. Secrets are hidden before anything is compared."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from megadistill.config.credentials import shareable
from megadistill.evaluate.report.groups import MAY_DIFFER, unique_names
from megadistill.launch.rundir import RunDir

ABSENT = "-"
MAX_LABEL = 60
"""Number of characters of settings that may follow a run's name in a legend."""


def differing_settings(runs: Sequence[RunDir]) -> dict[str, list[str]]:
    """Map each dotted key whose values differ to each run's value, or to `ABSENT`.

    A section that some runs lack, or that is of another `kind`, is one entry. Its settings are
    compared only among the runs that have them.
    """
    trees = [shareable(_tree(run.look_at_config())) for run in runs]
    for tree in trees:
        del tree["name"], tree["runs_dir"]
    return {
        key: [_text(values[index]) if index in values else ABSENT for index in range(len(runs))]
        for key, values in _differences(dict(enumerate(trees)), "")
    }


def labels(runs: Sequence[RunDir]) -> list[str]:
    """Return each run's name with the differing settings that affect its results, if they fit."""
    names = unique_names(runs)
    differing = differing_settings(runs)
    keys = [key for key in differing if not key.startswith(MAY_DIFFER)]
    notes = [
        ", ".join(f"{key}={differing[key][index]}" for key in keys) for index in range(len(runs))
    ]
    if not keys or max(map(len, notes)) > MAX_LABEL:
        return names
    return [f"{name} ({note})" for name, note in zip(names, notes, strict=True)]


def _tree(value: object) -> Any:
    """Convert a config to JSON values. `model_dump` would omit the defaults of newer settings."""
    if isinstance(value, BaseModel | Mapping):
        return {str(key): _tree(child) for key, child in dict(value).items()}
    if isinstance(value, list | tuple):
        return [_tree(child) for child in value]
    return to_jsonable_python(value)


def _differences(values: Mapping[int, Any], key: str) -> Iterator[tuple[str, Mapping[int, Any]]]:
    """Yield the differences at and below `key`, given its value by the index of each run."""
    sections = {index: _children(value) for index, value in values.items() if _is_section(value)}
    if len(sections) < len(values) and len(set(map(_text, values.values()))) > 1:
        yield key, values
    for name in dict.fromkeys(name for section in sections.values() for name in section):
        kinds = [section.get("kind") for section in sections.values() if name in section]
        # Within one kind, a missing entry is a difference, such as a further teacher.
        children = {
            index: section.get(name)
            for index, section in sections.items()
            if section.get("kind") in kinds
        }
        yield from _differences(children, f"{key}.{name}".removeprefix("."))


def _is_section(value: object) -> bool:
    """Return whether a value is a mapping, or a list of mappings such as a pool's sources."""
    if isinstance(value, list):
        return bool(value) and all(isinstance(item, Mapping) for item in value)
    return isinstance(value, Mapping)


def _children(section: Any) -> dict[str, Any]:
    items = enumerate(section) if isinstance(section, list) else section.items()
    return {str(name): child for name, child in items}


def _text(value: object) -> str:
    if _is_section(value):
        children = _children(value)
        return str(children.get("path") or children.get("kind") or "set")
    return value if isinstance(value, str) and value else json.dumps(value, ensure_ascii=False)
