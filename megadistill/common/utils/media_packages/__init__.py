"""Keep a broken torchvision, torchaudio or torchcodec from breaking the libraries that we use.

vLLM depends on all three, and pip often installs builds that do not match torch. Text needs none of
them, but transformers and vLLM import these packages whenever they are installed. So just before
transformers is imported, we try each one and mark those that fail as not installed. A package that
works is left alone, which keeps `import megadistill` harmless to a program that uses it.

`sitecustomize.py` loads this file by its path in child processes, so it imports nothing from
megadistill.
"""

import importlib
import importlib.util
import logging
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

log = logging.getLogger("megadistill.common.utils.media_packages")

NATIVE_MODULES = {
    "torchvision": "torchvision",
    "torchaudio": "torchaudio",
    "torchcodec": "torchcodec.decoders",
}
"""Each package, and the module whose import loads its native code."""
IMPORTERS = ("transformers", "sentence_transformers", "vllm.multimodal")
"""Modules that import the packages if they are installed."""


def guard_against_broken_packages() -> None:
    """Hide broken packages now if one of `IMPORTERS` is loaded, or else just before the first is.

    Trying the packages imports torch, which is too slow for commands that need no model.
    """
    if any(name in sys.modules for name in IMPORTERS):
        hide_broken_packages()
    else:
        sys.meta_path.insert(0, _BeforeImporters())


def hide_broken_packages() -> None:
    """Make each package that is installed but fails to import look as if it were not installed."""
    for package, module in NATIVE_MODULES.items():
        if package in sys.modules or importlib.util.find_spec(package) is None:
            continue
        importlib.import_module("torch")  # If torch itself is broken, report that.
        try:
            importlib.import_module(module)
        except Exception as error:  # noqa: BLE001 - native libraries fail with many error types
            reason = f"{type(error).__name__}: {error}".splitlines()[0]
            log.info(
                "Ignoring %s, which text does not need and which fails to import (%s)",
                package,
                reason,
            )
            _hide(package)
            _guard_child_processes()


def _hide(package: str) -> None:
    for name in [name for name in sys.modules if name.startswith(f"{package}.")]:
        del sys.modules[name]
    # With this entry, `import` raises ModuleNotFoundError and `find_spec` returns None.
    sys.modules[package] = None  # type: ignore[assignment]

    # These two libraries remember that they found the package when they were imported.
    if config := sys.modules.get("datasets.config"):
        setattr(config, f"{package.upper()}_AVAILABLE", False)
    if checks := sys.modules.get("transformers.utils.import_utils"):
        for name, check in vars(checks).items():
            if name.startswith(f"is_{package}_") and hasattr(check, "cache_clear"):
                check.cache_clear()


def _guard_child_processes() -> None:
    """Prepend this folder, which has `sitecustomize.py`, to the PYTHONPATH of child processes."""
    folder = str(Path(__file__).parent)
    entries = os.environ["PYTHONPATH"].split(os.pathsep) if os.environ.get("PYTHONPATH") else []
    if folder not in entries:
        os.environ["PYTHONPATH"] = os.pathsep.join([folder, *entries])


class _BeforeImporters:
    """A `sys.meta_path` finder that hides broken packages when the first of `IMPORTERS` loads."""

    def __init__(self) -> None:
        self._done = False
        self._searching = False

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if self._done or self._searching or name not in IMPORTERS:
            return None
        self._searching = True  # Other finders may delegate like this one, and so call it again.
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path)
            spec = next(filter(None, specs), None)
        finally:
            self._searching = False
        if spec is None or spec.loader is None:
            return spec
        # Finders run under the global import lock, and also for a mere `find_spec`, so the slow
        # work waits for the loader.
        create_module = spec.loader.create_module

        def hide_and_create(spec: ModuleSpec) -> ModuleType | None:
            if not self._done:
                self._done = True
                hide_broken_packages()
            return create_module(spec)

        spec.loader.create_module = hide_and_create  # type: ignore[method-assign]
        return spec
