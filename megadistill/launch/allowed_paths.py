"""An optional site restriction on the directories that a config may write to.

With `MEGADISTILL_ROOTS=/home/me:/scratch/me` in the environment, run directories and exports
outside those roots are rejected. This is an environment variable so that the site controls it
rather than the config. If it is unset, only file system permissions apply.
"""

import os
from pathlib import Path

from megadistill.config import RunConfig, resolve_path

ROOTS = "MEGADISTILL_ROOTS"


def check_run_roots(config: RunConfig, run_dir: Path) -> None:
    """Raise `ValueError` if the run would write outside the allowed roots."""
    check_root("runs_dir", run_dir)
    if config.checkpoint.export_dir is not None:
        check_root("checkpoint.export_dir", Path(resolve_path(config.checkpoint.export_dir)))


def check_root(key: str, path: Path) -> None:
    """Raise `ValueError` unless `path`, with symlinks resolved, is under an allowed root."""
    names = filter(None, os.environ.get(ROOTS, "").split(os.pathsep))
    roots = [Path(resolve_path(name)).resolve() for name in names]
    if roots and not any(path.resolve().is_relative_to(root) for root in roots):
        allowed = ", ".join(str(root) for root in roots)
        raise ValueError(f"{key}: found {path}, expected a path under {allowed} (set by {ROOTS})")
