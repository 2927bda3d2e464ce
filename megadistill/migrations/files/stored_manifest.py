"""Updates the data manifest of a run in format 8 or older, whose rows may now be read differently.

Only the trainer can fingerprint a pool. So the migration marks the manifest, and the trainer's
first start completes the step.
"""

import json
import logging
from collections.abc import Mapping
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.config.data import CustomSource, DataConfig, PoolConfig
from megadistill.data.manifest import FILE
from megadistill.migrations.files.migration import MANIFEST, UNCHECKED_MANIFEST

log = logging.getLogger(__name__)

_OLD_ENTRIES = (" as version 0.2 read it", " read differently")
"""Suffixes of the keys by which formats 3 to 7 recognized the manifests of still earlier ones."""
_MAY_MOVE = "A row whose user or system turns have changed may enter or leave the held-out set."


def read_manifest(run: Path) -> dict[str, str]:
    """Read a run's data manifest, which is empty until its trainer has read the data."""
    stored = read_json(run / MANIFEST) or {}
    return {key: value for key, value in stored.items() if not key.endswith(_OLD_ENTRIES)}


def update_manifest(run: Path, data: DataConfig, current: Mapping[str, str]) -> dict[str, str]:
    """Replace a marked manifest with `current`, if only the reading of the same files differs.

    Returns key -> `old -> new` for the pools that this has changed.
    """
    if not (run / UNCHECKED_MANIFEST).exists():
        return {}
    stored = read_manifest(run) or current
    keys = (key for key in {**stored, **current} if FILE not in key)
    changed = [key for key in keys if stored.get(key) != current.get(key)]
    vouched = {f"data.pools.{name}" for name, pool in data.pools.items() if _has_files(pool)}
    vouched &= stored.keys() & current.keys()
    if not all(key in vouched and _files(stored, key) == _files(current, key) for key in changed):
        return {}  # The trainer reports the change. The mark stays, in case the user undoes it.
    if changed:
        log.warning(
            "%s: the files are unchanged, but the version that began this run read some rows "
            "differently, such as their system prompts, masks or prefills. The run continues with "
            "the corrected prompts. %s",
            ", ".join(changed),
            "It holds out the same records." if data.split == "id" else _MAY_MOVE,
        )
        write_atomic(run / MANIFEST, json.dumps(current, indent=1))
    (run / UNCHECKED_MANIFEST).unlink()
    return {key: f"{stored[key]} -> {current[key]}" for key in changed}


def _has_files(pool: PoolConfig) -> bool:
    """Return whether files show that the user has not changed the rows. A function's cannot."""
    has_function = any(isinstance(source, CustomSource) for source in pool.sources)
    return not has_function and any(source.location for source in pool.sources)


def _files(manifest: Mapping[str, str], pool: str) -> list[str]:
    """List the fingerprints of a pool's files without their paths, which an upgrade can change."""
    return sorted(value for key, value in manifest.items() if key.startswith(f"{pool}.sources["))
