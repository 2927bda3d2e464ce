"""Decides how much host memory a fit's activations get, and where the others go.

This module does not import torch.
"""

import logging
import math
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import psutil

from megadistill.launch.node_checks import CGROUPS, OWN_GROUPS
from megadistill.trainer.planning.estimate import GIB

log = logging.getLogger(__name__)

LIMIT_VARIABLE = "MEGADISTILL_FIT_MEMORY_GIB"
"""The environment variable with the host memory for the activations of a node's ranks."""
MEMORY_SHARE = 0.5
"""The fraction of a node's memory that they get by default."""
FALLBACK = Path("/var/tmp")
"""The scratch directory if the temporary one is in memory."""
IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs", "rootfs")
ADVICE = (
    "Set TMPDIR, or cluster.scratch under Slurm, to a directory on a larger local disk. You can "
    f"also raise {LIMIT_VARIABLE}, or fit on fewer tokens."
)


def activation_limit(memory: float, environment: Mapping[str, str] = os.environ) -> float:
    """Return the bytes of activations that stay in memory on a node that has `memory` bytes."""
    text = environment.get(LIMIT_VARIABLE, "")
    if not text:
        return MEMORY_SHARE * memory
    try:
        limit = float(text) * GIB
    except ValueError:
        limit = math.nan
    if not limit >= 0:
        raise ValueError(f"{LIMIT_VARIABLE}: found {text!r}, expected a number of GiB, such as 16")
    return limit


def usable_memory() -> float:
    """Return this node's memory in bytes, or less if a container or a Slurm job limits it."""
    limits = [psutil.virtual_memory().total, *_cgroup_limits()]
    # Slurm may grant memory without enforcing it. It uses 0 for the whole node.
    if (mib := os.environ.get("SLURM_MEM_PER_NODE", "")).isdigit() and int(mib):
        limits.append(int(mib) << 20)
    return float(min(limits))


def scratch_directory() -> Path | None:
    """Return a temporary directory whose files take no memory, or None if there is none."""
    candidates = (Path(tempfile.gettempdir()), FALLBACK)
    usable = (path for path in candidates if os.access(path, os.W_OK | os.X_OK))
    return next((path for path in usable if _file_system(path) not in IN_MEMORY), None)


def scratch_problem(needed: float) -> str | None:
    """Return why this node cannot take `needed` bytes of activations, or None."""
    directory = scratch_directory() if needed > 0 else None
    if directory is None or (free := shutil.disk_usage(directory).free) >= needed:
        return None
    return (
        f"{directory}: has {free / GIB:.1f} GiB free, but the fit needs {needed / GIB:.1f} GiB of "
        f"scratch space. {ADVICE}"
    )


def check_scratch(needed: float) -> None:
    """Raise `ValueError` if the scratch space is too small, and otherwise say how it is used."""
    if problem := scratch_problem(needed):
        raise ValueError(problem)
    if needed <= 0:
        return
    if directory := scratch_directory():
        log.info("About %.1f GiB of activations go to %s.", needed / GIB, directory)
    else:
        log.warning(
            "%s is in memory, so the activations exceed their limit by %.1f GiB. %s",
            tempfile.gettempdir(),
            needed / GIB,
            ADVICE,
        )


def _file_system(directory: Path) -> str:
    """Return the type of a directory's file system. Of equal mount points, the last one counts."""
    path = directory.resolve()
    mounts = [m for m in psutil.disk_partitions(all=True) if path.is_relative_to(m.mountpoint)]
    return str(sorted(mounts, key=lambda m: len(m.mountpoint))[-1].fstype) if mounts else ""


def _cgroup_limits() -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of the groups that contain it."""
    for line in OWN_GROUPS.read_text().splitlines() if OWN_GROUPS.exists() else ():
        _, kind, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for folder in (group, *group.parents):
            file = CGROUPS / kind / folder / ("memory.limit_in_bytes" if kind else "memory.max")
            if os.access(file, os.R_OK) and (text := file.read_text().strip()).isdigit():
                yield int(text)
