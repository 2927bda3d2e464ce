"""Run at the start of every Python process whose parent found a broken media package.

vLLM inspects models and runs its workers in processes that do not import megadistill first, so the
parent puts this folder on PYTHONPATH. Any interpreter may inherit that variable, which is why this
file does not import the megadistill package.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import sys
from pathlib import Path
from types import ModuleType


def _run(spec: importlib.machinery.ModuleSpec | None) -> ModuleType | None:
    if spec is None or spec.loader is None:
        return None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


def _start() -> None:
    folder = Path(__file__).parent
    if sys.version_info >= (3, 11):  # Another environment's Python may run this.
        name = "_megadistill_media_packages"
        guard = _run(importlib.util.spec_from_file_location(name, folder / "__init__.py"))
        assert guard is not None
        guard.guard_against_broken_packages()
    # Python runs only the first sitecustomize that it finds, so run the one that this file shadows.
    sys.path[:] = [entry for entry in sys.path if Path(entry) != folder]
    _run(importlib.machinery.PathFinder.find_spec("sitecustomize"))


if __name__ == "sitecustomize":
    _start()
