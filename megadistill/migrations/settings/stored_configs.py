"""Turns a config that an earlier release stored into one of today's.

Every config file passes through `current_config` as it is read, so a directory opens without being
written to. The migration stores the same result.
"""

import copy
from pathlib import Path
from typing import Any

from megadistill.migrations.settings.changed_defaults import has_trained, with_old_defaults
from megadistill.migrations.settings.formats import is_before, is_config_of_run, is_stored
from megadistill.migrations.settings.renamed_settings import drop_removed, respelled

TOLERATED_CONFLICTS = ("signal_seconds:", "optimizer.warmup_steps:", "checkpoint.export_every:")
"""The conflicts between settings that 0.1 did not reject, so that its runs may have them."""
MOVED_FILES = {
    "docs/studies/miniature_raft/refined.jsonl": "results/studies/miniature_raft/refined.jsonl",
}
"""The data files of the repository that the configs of 0.7 read, and where they are now."""


def current_config(file: Path, tree: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that were read from `file`, which are unchanged unless it is stored."""
    is_workflow = file.name in ("campaign.yaml", "study.yaml")
    if is_workflow and not is_before(file.parent, 8):
        drop_removed(tree := copy.deepcopy(tree))
        return tree
    # A study's saved results may have neither a format number nor a `state`.
    if is_stored(file) or (file.name == "config.yaml" and file.with_name("metrics.jsonl").exists()):
        tree = _with_moved_files(respelled(tree))
    return _with_run_defaults(file.parent, tree) if is_config_of_run(file) else tree


def _with_moved_files(tree: Any) -> Any:
    """Give the sources that read one of `MOVED_FILES` its new path, unless the old one exists."""
    if isinstance(tree, list):
        return list(map(_with_moved_files, tree))
    if not isinstance(tree, dict):
        return tree
    path = str(tree.get("path"))
    if path in MOVED_FILES and not Path(path).exists():
        return tree | {"path": MOVED_FILES[path]}
    return {key: _with_moved_files(value) for key, value in tree.items()}


def _with_run_defaults(run: Path, tree: dict[str, Any]) -> dict[str, Any]:
    """Spell out what the release that began a run did without saying so."""
    if isinstance(data := tree.get("data"), dict):
        tree = tree | {"data": {"split": "id", **data}}  # Formats 1 and 2 did not store it.
    return with_old_defaults(tree) if is_before(run, 8) and has_trained(run) else tree
