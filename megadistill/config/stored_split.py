"""Decides what an unset `data.split` means, so that stored work keeps the split it began with."""

import os
from pathlib import Path
from typing import Literal

from megadistill.config.data import DataConfig
from megadistill.config.loading import read_tree
from megadistill.migrations.settings.formats import is_config_of_run
from megadistill.migrations.settings.kept_defaults import kept_defaults

Split = Literal["content", "id"]

SHARD_OUTPUT = "MEGADISTILL_SHARD_OUTPUT"
"""The environment variable with the output directory of the shard that a process belongs to."""


def with_split(data: DataConfig, split: Split) -> DataConfig:
    """Return `data` with this split, unless it sets its own."""
    return data.model_copy(update={"split": data.split or split})


def stored_split(config_file: Path) -> Split:
    """Return the split of the run or evaluation that stores its config in this file, or will."""
    if not config_file.exists():
        return inherited_split()
    data = read_tree(config_file).get("data")
    if data is None and kept_defaults(config_file.parent).split == "content":
        return inherited_split()  # The evaluation has had no held-out metrics so far.
    return "content" if (data or {}).get("split") == "content" else "id"


def campaign_split(root: Path) -> Split:
    """Return the split of the stages of the campaign or study in `root`, which need not exist."""
    split = kept_defaults(root).split
    return split if split == "id" or (root / "campaign.yaml").exists() else inherited_split()


def inherited_split() -> Split:
    """Return the split of new work: that of the campaign or run that starts it, or `content`."""
    for directory in shard_owners():
        if (directory / "campaign.yaml").exists():
            return campaign_split(directory)
        if is_config_of_run(file := directory / "config.yaml") and file.exists():
            return stored_split(file)
    return "content"


def shard_owners() -> list[Path]:
    """List the workflows and runs around the shard of this process, innermost first."""
    parents = Path(output).parents if (output := os.environ.get(SHARD_OUTPUT)) else ()
    return [one for one in parents if (one / "stages").is_dir() or (one / "state").is_dir()]
