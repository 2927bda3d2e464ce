"""Decides what an unset `data.split` means, so that stored work keeps the split it began with.

Versions 0.1 and 0.2 split by ID and did not store the setting. New work stores it.
"""

import os
from pathlib import Path
from typing import Literal

from megadistill.compat.formats import SHARD_OUTPUT as SHARD_OUTPUT
from megadistill.compat.formats import is_config_of_run, read_format
from megadistill.config.data import DataConfig
from megadistill.config.loading import read_tree

Split = Literal["content", "id"]

SPLIT_BY_ID = "SPLIT_BY_ID"
"""The file that marks a campaign in whose stages an unset `data.split` means `id`."""
FIRST_CONTENT_FORMAT = 3
"""The first directory format whose work is split by content."""


def with_split(data: DataConfig, split: Split) -> DataConfig:
    """Return `data` with this split, unless it sets its own."""
    return data.model_copy(update={"split": data.split or split})


def stored_split(config_file: Path) -> Split:
    """Return the split of the run or evaluation that stores its config in this file, or will."""
    if not config_file.exists():
        return inherited_split()
    data = read_tree(config_file).get("data")
    if data is None and not _is_from_release(config_file.parent):
        return inherited_split()  # The evaluation has had no held-out metrics so far.
    return "content" if (data or {}).get("split") == "content" else "id"


def campaign_split(root: Path) -> Split:
    """Return the split of the stages of the campaign or study in `root`, which need not exist."""
    if (root / SPLIT_BY_ID).exists():
        return "id"
    if not (root / "campaign.yaml").exists():
        return inherited_split()
    return "id" if _is_from_release(root) else "content"


def inherited_split() -> Split:
    """Return the split of new work: that of the campaign or run that starts it, or `content`.

    The owner is found from the shard's directory, because shards that a release has already queued
    cannot be given a new argument.
    """
    output = os.environ.get(SHARD_OUTPUT)
    for directory in Path(output).parents if output else ():
        if (directory / "campaign.yaml").exists() and (directory / "stages").is_dir():
            return campaign_split(directory)
        if is_config_of_run(file := directory / "config.yaml") and file.exists():
            return stored_split(file)
    return "content"


def _is_from_release(directory: Path) -> bool:
    return (read_format(directory) or 0) < FIRST_CONTENT_FORMAT
