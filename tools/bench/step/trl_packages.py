"""Downloads TRL, and packages that only it needs, into a folder outside the environment."""

import subprocess
import sys
from pathlib import Path


def download_trl(folder: Path, *others: str) -> Path:
    """Install the newest TRL and `others` into `folder` without their dependencies, and return it."""
    if not folder.exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
        subprocess.run([*pip, "--target", str(folder), "trl", *others], check=True)
    return folder
