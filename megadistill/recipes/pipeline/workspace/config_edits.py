"""Writes a stage's config, and later changes it without undoing the user's edits."""

import json
from collections.abc import Mapping, MutableMapping
from typing import Any

from ruamel.yaml import YAML

from megadistill.common.utils.atomic import atomic_file, write_atomic
from megadistill.config.core_yaml import write_yaml
from megadistill.recipes.pipeline.workspace.directory import Workspace


def generated(workspace: Workspace, name: str) -> dict[str, Any] | None:
    """Return the settings that were last generated for a config, if they were recorded."""
    return workspace.decision(f"{name}-config", dict[str, Any])


def config_text(tree: Mapping[str, Any], comment: str) -> str:
    """Return a config as its file has it."""
    return "".join(f"# {line}\n" for line in comment.splitlines()) + write_yaml(tree)


def write_config(workspace: Workspace, name: str, tree: Mapping[str, Any], comment: str) -> None:
    """Create `configs/NAME.yaml`, or else apply to it what has changed since the previous call."""
    file = workspace.config_file(name)
    new = json.loads(json.dumps(tree))
    old = generated(workspace, name)
    if not file.exists():
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(file, config_text(new, comment))
    elif old is not None and old != new:
        editor = YAML()  # The round-trip mode keeps comments.
        editor.preserve_quotes = True
        editor.width = 1 << 16
        document = editor.load(file)
        _apply_changes(document, old, new)
        with atomic_file(file) as temporary:
            editor.dump(document, temporary)
    if old != new:
        workspace.store(f"{name}-config", new)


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
