"""Lets a run that has begun keep the defaults that it began with, after they have changed.

A stored config leaves out an `added_setting` that has its default, so it does not say by itself
what an earlier release did.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel

OLD_DEFAULTS: dict[str, Any] = {
    "checks.fp8_scores": True,
    "data.pools.*.turns": "last_unless_weighted",
}
"""Dotted key -> the value that does what earlier formats did if it was unset. `*` is any name."""
OLD_RAFT_DEFAULTS = {"teacher_prompt_style": "chat", "balance": "ema", "weight": 1.0}
"""The earlier defaults of RAFT's `algorithm`. Stored configs have always had these settings."""


def has_trained(run: Path) -> bool:
    """Return whether a run has taken a step. One that has not follows today's defaults."""
    with suppress(OSError, ValueError):
        if json.loads((run / "state" / "progress.json").read_bytes()).get("step"):
            return True
    return any(run.glob("checkpoints/step-*"))


def with_old_defaults(stored: dict[str, Any]) -> dict[str, Any]:
    """Add the old defaults that the stored config of an older run leaves out."""
    for key, value in OLD_DEFAULTS.items():
        stored = _with_default(stored, key.split("."), value)
    return stored


def with_begun_defaults[Section](config: Section, stored: Section) -> Section:
    """Take each of these settings from a run's `stored` config, unless `config` sets it."""
    for key in (*OLD_DEFAULTS, *(f"algorithm.{name}" for name in OLD_RAFT_DEFAULTS)):
        config = _inherit(config, stored, key.split("."))
    return config


def without_old_defaults(hashed: dict[str, Any], algorithm: BaseModel) -> dict[str, Any]:
    """Leave out of an older RAFT run's `hashed` settings what was the default then, not now."""
    section = dict(hashed["algorithm"])
    for name, default in OLD_RAFT_DEFAULTS.items():
        section[name] = getattr(algorithm, name)
        if section[name] == default:
            del section[name]
    return hashed | {"algorithm": section}


def with_kept_graphs(hashed: dict[str, Any]) -> dict[str, Any]:
    """Give a run's `hashed` settings the selection that today's default has replaced."""
    return hashed | {"algorithm": {"selection": "kept_graph", **hashed["algorithm"]}}


def _with_default(tree: Any, path: Sequence[str], value: object) -> Any:
    name, *rest = path
    if not isinstance(tree, dict):
        return tree
    if not rest:
        return tree if tree.get(name) is not None else tree | {name: value}
    names = [one for one in tree if name in ("*", one)]
    return tree | {one: _with_default(tree[one], rest, value) for one in names}


def _inherit(new: Any, old: Any, path: Sequence[str]) -> Any:
    name, *rest = path
    if isinstance(new, dict):
        return new | {one: _inherit(new[one], old[one], rest) for one in new.keys() & old.keys()}
    if not isinstance(new, BaseModel) or not hasattr(new, name) or not hasattr(old, name):
        return new
    if rest:
        value = _inherit(getattr(new, name), getattr(old, name), rest)
    else:
        value = getattr(new if name in new.model_fields_set else old, name)
    return new if value == getattr(new, name) else new.model_copy(update={name: value})
