"""Runs and their jobs: the run directory, the process layout, each node's supervisor, and Slurm.

Nothing here imports torch. `submit`, `Submitted` and `run_here` are those of `megadistill`.
"""

import sys
from typing import Any

__all__ = ["Submitted", "run_here", "submit"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(sys.modules["megadistill"], name)
