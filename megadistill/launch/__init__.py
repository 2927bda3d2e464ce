"""Runs and their jobs: the run directory, the process layout, each node's supervisor, and Slurm.

Nothing here imports torch. `submit`, `Submitted` and `run_here` are those of `megadistill`.
"""

from importlib import import_module
from typing import Any

__all__ = ["Submitted", "run_here", "run_under_slurm", "submit"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = f"{__name__}.runtime.node" if name == "run_under_slurm" else "megadistill"
    return getattr(import_module(home), name)
