"""Lets work that an earlier release began keep reading its rows as it did.

Splitting formatted text, or leaving out test splits, would change its prompts. The settings are
applied only where rows are read, so that stored configs and shard keys stay the same.
"""

import os
from pathlib import Path
from typing import TypeVar

from megadistill.compat.changed_defaults import FIRST_FORMAT, MARK, has_trained
from megadistill.compat.formats import STORED_CONFIGS, read_format
from megadistill.config.data import DataConfig
from megadistill.config.fields import Config
from megadistill.config.rows import SidecarConfig
from megadistill.config.stored_split import SHARD_OUTPUT

Rows = TypeVar("Rows", bound=Config)

PLAIN_TEXT = "PLAIN_TEXT"
"""The file that marks a directory in which `text_format: auto` means `plain`."""
_FIRST_FORMATS = {PLAIN_TEXT: 5, MARK: FIRST_FORMAT}
"""For each mark, the first format that does not get it."""


def keep_reading(root: Path) -> None:
    """Mark older work, before `write_format` hides which version began it."""
    for mark in _FIRST_FORMATS:
        if _has_mark(root, mark) and not (root / mark).exists():
            (root / mark).touch()


def source_as_begun(source: Rows, root: Path) -> Rows:
    """Return a source as the work in `root` reads it. The directory need not exist."""
    if not isinstance(source, SidecarConfig):
        return source
    settings: dict[str, object] = {"all_splits": True} if _has_mark(root, MARK) else {}
    if source.text_format == "auto" and _has_mark(root, PLAIN_TEXT):
        settings["text_format"] = "plain"
    return source.model_copy(update=settings)


def skips_documents(root: Path) -> bool:
    """Return whether the work in `root` began when unreadable documents were only skipped."""
    return _has_mark(root, MARK)


def data_as_begun(data: DataConfig, root: Path) -> DataConfig:
    """Apply `source_as_begun` to every source of every pool."""
    pools = {
        name: pool.model_copy(update={"sources": [source_as_begun(s, root) for s in pool.sources]})
        for name, pool in data.pools.items()
    }
    return data.model_copy(update={"pools": pools})


def _has_mark(root: Path, mark: str) -> bool:
    """Go by the work in `root`, or else by the work whose shard this process runs."""
    parents = Path(output).parents if (output := os.environ.get(SHARD_OUTPUT)) else ()
    owners = (one for one in parents if (one / "stages").is_dir() or (one / "state").is_dir())
    for directory in (root, *owners):
        if any((directory / name).exists() for name in STORED_CONFIGS):
            is_older = (read_format(directory) or 0) < _FIRST_FORMATS[mark]
            if mark == MARK and (directory / "state").is_dir():
                is_older = is_older and has_trained(directory)
            return is_older or (directory / mark).exists()
    return False
