"""Pins a job's Hub repositories to the commits that the process which submitted it has used.

Without this, another download of a branch would change a model between two stages of the job.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

VARIABLE = "_MEGADISTILL_HUB_PINS"
_used: dict[str, str] = {}
"""The snapshot directory that each name last resolved to in this process."""


def remember_snapshot(name: str, snapshot: Path) -> None:
    """Pin `name` for the jobs that this process submits from now on."""
    _used[name] = str(snapshot.resolve())


def pinned_commit(name: str) -> str | None:
    """Return the commit to which this job pins `name`, unless it is missing from its cache."""
    from huggingface_hub.constants import HF_HUB_CACHE  # noqa: PLC0415 - slow to import

    if (directory := _inherited().get(name)) is None:
        return None
    snapshot = Path(directory)
    cache = Path(HF_HUB_CACHE).resolve()
    return snapshot.name if snapshot.is_relative_to(cache) and snapshot.is_dir() else None


@contextmanager
def exported_pins() -> Iterator[None]:
    """Put the pins into the environment, where the jobs submitted in the block inherit them."""
    previous = os.environ.get(VARIABLE)
    os.environ[VARIABLE] = json.dumps(_inherited() | _used)
    try:
        yield
    finally:
        if previous is None:
            del os.environ[VARIABLE]
        else:
            os.environ[VARIABLE] = previous


def _inherited() -> dict[str, str]:
    pins: dict[str, str] = json.loads(os.environ.get(VARIABLE, "{}"))
    return pins
