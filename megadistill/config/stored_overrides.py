"""Finds work that version 0.6 or earlier began, whose `key={...}` overrides replace a section.

Merging them would change that work's settings, so that the same command could not resume it.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megadistill.compat.formats import SHARD_OUTPUT, overrides_replace
from megadistill.config.fields import resolve_path


def older_work(tree: Mapping[str, Any]) -> Path | None:
    """Return the directory of such work, if these settings or this process belong to it."""
    parents = Path(output).parents if (output := os.environ.get(SHARD_OUTPUT)) else ()
    owners = [one for one in parents if (one / "stages").is_dir() or (one / "state").is_dir()]
    return next(filter(overrides_replace, [*_own_directory(tree), *owners[:1]]), None)


def _own_directory(tree: Mapping[str, Any]) -> list[Path]:
    try:
        if isinstance(tree.get("output"), str):
            return [Path(resolve_path(tree["output"]))]
        parent = Path(resolve_path(str(tree.get("runs_dir", "runs"))))
    except ValueError:  # Validation reports it.
        return []
    # All runs of a study must be read alike. Without `stages`, the file is a user's own config.
    if all((parent.parent / name).exists() for name in ("study.yaml", "stages")):
        return [parent.parent]
    return [parent / str(tree["name"])] if "name" in tree else []
