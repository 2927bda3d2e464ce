"""Applies the defaults that a directory's work began with to the sources that it reads.

Splitting formatted text, leaving out test splits or reading images would change its prompts. The
settings are applied only where rows are read, so that stored configs and shard keys stay the same.
"""

import os
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from megadistill.config import RunConfig
from megadistill.config.data import DataConfig
from megadistill.config.fields import Config
from megadistill.config.rows import IMAGE_FIELDS, RowRules, SidecarConfig
from megadistill.config.stored_split import shard_owners
from megadistill.migrations.settings.formats import FORMAT_FILE, has_stored_config, is_before
from megadistill.migrations.settings.kept_defaults import KeptDefaults, kept_defaults


def source_as_begun[Rows: Config](source: Rows, root: Path) -> Rows:
    """Return a source as the work in `root` reads it. The directory need not exist."""
    if not isinstance(source, SidecarConfig):
        return source
    defaults = defaults_of(root)
    settings: dict[str, object] = {"all_splits": True} if defaults.all_splits else {}
    if defaults.all_splits and source.images == IMAGE_FIELDS:  # That work read no images either.
        settings["images"] = ()
    if source.text_format == "auto" and defaults.text_format == "plain":
        settings["text_format"] = "plain"
    return rules_as_begun(source.model_copy(update=settings), root)


def data_as_begun(data: DataConfig, root: Path) -> DataConfig:
    """Apply `source_as_begun` to every source of every pool."""
    pools = {
        name: pool.model_copy(update={"sources": [source_as_begun(s, root) for s in pool.sources]})
        for name, pool in data.pools.items()
    }
    return rules_as_begun(data.model_copy(update={"pools": pools}), root)


def rules_as_begun[Settings](settings: Settings, root: Path) -> Settings:
    """Mark all sources and data sections in any settings as lenient, if the work in `root` is."""
    return _as_lenient(settings) if is_lenient(root) else settings


def run_as_begun(config: RunConfig, root: Path) -> RunConfig:
    """Apply `rules_as_begun` to a run, and keep the weight sync that `auto` meant in format 8."""
    if not (config.data.is_lenient or is_lenient(root)):
        return config
    changes: dict[str, Config] = {"data": _as_lenient(config.data)}
    rollout = config.rollout if config.on_gpu else None
    if rollout and rollout.placement == "colocated" and rollout.weight_sync == "auto":
        changes["rollout"] = rollout.model_copy(update={"weight_sync": "files"})
    return config.model_copy(update=changes)


def is_lenient(root: Path) -> bool:
    """Return whether the work in `root`, or the work that starts it, began in format 8 or older."""
    if kept_defaults(root).is_lenient:
        return True
    if has_stored_config(root) and not is_before(root, 9):
        return False
    around = (*root.absolute().parents, *shard_owners())
    owners = (one for one in around if os.path.isfile(one / FORMAT_FILE) and has_stored_config(one))  # noqa: PTH113 - never raises
    return (owner := next(owners, None)) is not None and kept_defaults(owner).is_lenient


def defaults_of(root: Path) -> KeptDefaults:
    """Return the defaults of the work in `root`, or else of the work whose shard this is."""
    owner = next(filter(has_stored_config, (root, *shard_owners())), None)
    return KeptDefaults() if owner is None else kept_defaults(owner)


def _as_lenient(value: Any) -> Any:
    """Copy the parts of `value` that hold `RowRules`, and mark those."""
    if type(value) is dict:
        return {key: _as_lenient(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_as_lenient, value))
    if not isinstance(value, BaseModel):
        return value
    changes = {name: new for name, old in value if (new := _as_lenient(old)) != old}
    if isinstance(value, DataConfig) and value.keep_thinking is False:
        changes["keep_thinking"] = None  # Format 8 left this default out of configs and hashes.
    value = value.model_copy(update=changes) if changes else value
    return value.as_lenient() if isinstance(value, RowRules) else value
