"""The default directories of compiled kernels, which are private to one user on one node.

In a shared home directory, the workers of all nodes would write the same files at once.
"""

import os
import socket
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path

from megadistill.config.fields import cache_dir

NODE_CACHES = {
    "TRITON_CACHE_DIR": "triton",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "VLLM_CACHE_ROOT": "vllm",
}
"""Variable -> its directory in the node's cache."""
PREFIX = "megadistill-kernels-"
NOEXEC = getattr(os, "ST_NOEXEC", 0)  # macOS lacks it.


def compile_caches(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for the caches that the user has not placed in `environment`."""
    # A job inherits our defaults from its submitter, which may have run on another node.
    names = [name for name in NODE_CACHES if PREFIX in (environment.get(name) or PREFIX)]
    root = _private_directory()
    return {name: str(root / NODE_CACHES[name]) for name in names}


def _private_directory() -> Path:
    parent = Path(tempfile.gettempdir())
    if parent.exists() and os.statvfs(parent).f_flag & NOEXEC:  # Kernels would not load.
        parent = cache_dir()
    # The parent may be on a shared file system, so the name includes the host's.
    path = parent / f"{PREFIX}{os.getuid()}-{socket.gethostname()}"
    if not os.path.lexists(path):
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = path.lstat()
    if stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o077:
        return path
    # Compiled kernels are code, so a directory that someone else has prepared cannot be used.
    return Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
