"""Launching runs: the process layout, each node's supervisor, and submission to Slurm.

Nothing here imports torch. `submit`, `Submitted` and `run_here` are the same objects as in
`megadistill`. They are imported on first use, because they build on this package.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from megadistill.launch.runtime.node import run_under_slurm

__all__ = ["Submitted", "run_here", "run_under_slurm", "submit"]

if TYPE_CHECKING:
    from megadistill.commands.api.launching import Submitted, run_here, submit
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("megadistill.commands.api.launching"), name)
