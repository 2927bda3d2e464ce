"""An import hook that applies the tables in `aliases.py`.

An old path imports the same module object as the new one, so pickles, `python -m` and
monkeypatching keep working. Old names are looked up only when they are used, which keeps them out
of the modules themselves and lets a low layer's old name point to a higher layer.
"""

import importlib
import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType
from typing import Any

from megadistill.compat.aliases import ADAPTERS, MODULES, NAMES, OLD_EXPORTS

_PREFIX = "megadistill."


def install() -> None:
    """Add the hook to `sys.meta_path`, unless it is already there."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        # Just ahead of the standard finder, so that other tools' hooks still see every import.
        sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), _Finder())


class _Finder:
    """Finds modules under their old paths, and current modules that have old names."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        relative = name.removeprefix(_PREFIX)
        if relative in MODULES:
            current = importlib.util.find_spec(_PREFIX + MODULES[relative])
            assert current is not None
            assert current.origin is not None
            loader = _MovedModuleLoader(current.name, current.origin)
            return importlib.machinery.ModuleSpec(name, loader, origin=current.origin)
        if relative not in NAMES and relative not in ADAPTERS:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        if spec is None:
            return importlib.machinery.ModuleSpec(name, _RemovedModuleLoader(name, __file__))
        if isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            spec.loader = _OldNamesLoader(name, spec.loader.path)
        return spec


class _MovedModuleLoader(importlib.machinery.SourceFileLoader):
    """Answers an import of an old path with the module at the current one."""

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever this entry holds after loading.
        sys.modules[module.__name__] = importlib.import_module(self.name)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the current module's code, which `python -m OLD_PATH` runs."""
        return super().get_code(self.name)


class _OldNamesLoader(importlib.machinery.SourceFileLoader):
    """Loads a module as usual, then adds its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_old_names(module)


class _RemovedModuleLoader(importlib.machinery.SourceFileLoader):
    """Loads a module that no longer has a file and consists only of old names."""

    def exec_module(self, module: ModuleType) -> None:
        _add_old_names(module)


def _add_old_names(module: ModuleType) -> None:
    relative = module.__name__.removeprefix(_PREFIX)
    namespace = vars(module)
    old_names = NAMES.get(relative, {})
    own_getattr = namespace.get("__getattr__")

    def find_old_name(name: str) -> object:
        if name in old_names:
            return _resolve(old_names[name], module)
        if own_getattr is not None:
            return own_getattr(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    namespace["__getattr__"] = find_old_name
    for name, adapter in ADAPTERS.get(relative, {}).items():
        namespace[name] = _resolve(adapter, module)(namespace[name])
    if relative in OLD_EXPORTS:
        namespace["__all__"] = [*namespace.get("__all__", ()), *OLD_EXPORTS[relative]]
    for old, new in MODULES.items():
        # `config.load` was a module and is now a function. Importing the module would overwrite the
        # function, unless it is registered already.
        parent, _, child = old.rpartition(".")
        if parent == relative and child in namespace:
            sys.modules[_PREFIX + old] = importlib.import_module(_PREFIX + new)


def _resolve(target: str, module: ModuleType) -> Any:
    """Return the object that `target` names: `name` in `module`, or `other.module:name`."""
    path, _, name = target.rpartition(":")
    return getattr(importlib.import_module(_PREFIX + path) if path else module, name)
