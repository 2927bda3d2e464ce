"""Applies the defaults that a directory's work began with to the sources that it reads.

Splitting formatted text, leaving out test splits or reading images would change its prompts. The
settings are applied only where rows are read, so that stored configs and shard keys stay the same.
"""

from pathlib import Path

from megadistill.config.data import DataConfig
from megadistill.config.fields import Config
from megadistill.config.rows import IMAGE_FIELDS, SidecarConfig
from megadistill.config.stored_split import shard_owners
from megadistill.migrations.settings.formats import has_stored_config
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
    return source.model_copy(update=settings)


def data_as_begun(data: DataConfig, root: Path) -> DataConfig:
    """Apply `source_as_begun` to every source of every pool."""
    pools = {
        name: pool.model_copy(update={"sources": [source_as_begun(s, root) for s in pool.sources]})
        for name, pool in data.pools.items()
    }
    return data.model_copy(update={"pools": pools})


def defaults_of(root: Path) -> KeptDefaults:
    """Return the defaults of the work in `root`, or else of the work whose shard this is."""
    owner = next(filter(has_stored_config, (root, *shard_owners())), None)
    return KeptDefaults() if owner is None else kept_defaults(owner)
