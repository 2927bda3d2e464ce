"""Changes a config that a pipeline has written, and keeps the user's edits to other settings."""

import json
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from megadistill.common.utils.atomic import atomic_file, write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.recipes.pipeline.workspace.directory import Workspace


def generated(workspace: Workspace, name: str) -> dict[str, Any] | None:
    """Return the settings that the pipeline last chose for a config, if they were recorded."""
    return read_json(_record(workspace, name))


def revise(workspace: Workspace, name: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
    """Apply the differences between `old` and `new` to `configs/NAME.yaml`, and record `new`."""
    old, new = (json.loads(json.dumps(tree)) for tree in (old, new))
    if old != new:
        file = workspace.config_file(name)
        editor = YAML()  # The round-trip mode keeps comments.
        editor.preserve_quotes = True
        editor.width = 1 << 16
        document = editor.load(file)
        _apply_changes(document, old, new)
        with atomic_file(file) as temporary:
            editor.dump(document, temporary)
    if generated(workspace, name) != new:
        record = _record(workspace, name)
        record.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(record, json.dumps(new, indent=1))


def _record(workspace: Workspace, name: str) -> Path:
    return workspace.root / "decisions" / f"{name}-config.json"


def _apply_changes(
    document: MutableMapping[str, Any], old: Mapping[str, Any], new: Mapping[str, Any]
) -> None:
    """Change only those values of `document` that differ between `old` and `new`."""
    for key in old.keys() - new.keys():
        document.pop(key, None)
    for key, value in new.items():
        if key in old and old[key] == value:
            continue
        if all(isinstance(part, Mapping) for part in (document.get(key), old.get(key), value)):
            _apply_changes(document[key], old[key], value)
        else:
            document[key] = value
