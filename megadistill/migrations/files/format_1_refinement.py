"""Keeps the rows by which `format_1_shards` recognizes the statistics of a refinement."""

import shutil
from pathlib import Path

from megadistill.common.utils.atomic import atomic_file
from megadistill.common.utils.json_files import read_json

STAGE_MARKER = "runtime.json"
"""A file that only the stages of format 1 have."""
MEASURED = "provenance.parquet"


def keep_measured_rows(root: Path) -> None:
    """Copy a refinement's provenance into the shard that diagnosed it, before it is rewritten."""
    stage = root / "stages" / "diagnose"
    if not ((stage / STAGE_MARKER).exists() and (root / MEASURED).exists()):
        return
    # The provenance is what a shard measured only if the summary beside it names that shard.
    stages = (read_json(root / "summary.json") or {}).get("stages", {})
    for key in stages.get("diagnose", {}).get("keys", ()):
        with atomic_file(stage / "shards" / key / MEASURED) as copy:
            shutil.copyfile(root / MEASURED, copy)
