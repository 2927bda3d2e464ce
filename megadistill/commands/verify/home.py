"""A read-only home directory for a stage, as a job has in a container."""

import os
import site
from pathlib import Path

from megadistill.config.fields import cache_dir
from megadistill.launch.container import COMPILER_CACHES

HOME = "read-only-home"
"""The name of the directory inside a stage's folder."""


def read_only_home(folder: Path) -> dict[str, str]:
    """Create the home directory, and return the variables that select it and move the caches.

    The caches go where a container's job script puts them. If the real home directory is read-only
    already, nothing changes, so that the stage tests the user's own settings.
    """
    if not os.access(os.path.expanduser("~"), os.W_OK):  # noqa: PTH111 - Path.home() may raise
        return {}
    home = folder / HOME
    home.mkdir(mode=0o500)
    if os.access(home, os.W_OK):  # Root ignores modes, but cannot write below a dangling link.
        home.rmdir()
        home.symlink_to(folder / f"{HOME}-missing" / "home")
    defaults = {name: cache_dir() / "container" / part for name, part in COMPILER_CACHES.items()}
    defaults["HF_HOME"] = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "huggingface")
    caches = {
        name: str(Path(os.environ.get(name) or default).expanduser().absolute())
        for name, default in defaults.items()
    }
    return caches | {
        "HOME": str(home),
        "MEGADISTILL_CACHE": str(cache_dir()),
        "PYTHONUSERBASE": site.getuserbase(),  # Packages from `pip install --user` stay importable.
    }


def home_complaint(folder: Path) -> str | None:
    """Return the last line about the read-only home directory in a stage's logs, if any."""
    lines = [
        line.strip()
        for log in sorted(folder.rglob("*.log"))
        for line in log.read_text(encoding="utf-8", errors="replace").splitlines()
        if f"{folder.name}/{HOME}" in line
    ]
    return lines[-1] if lines else None
