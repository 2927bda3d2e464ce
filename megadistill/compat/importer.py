"""An import hook that serves the old module paths and names listed in `aliases.py`.

An old path imports the same module object as the new one, so pickles, `python -m` and monkeypatching
all keep working. Old names are looked up only when they are used, which keeps them out of the modules
themselves and lets a low layer's old name point to a higher one.
"""

import importlib
import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType

from megadistill.compat.aliases import MODULES, NAMES

_PREFIX = "megadistill."


def install() -> None:
    """Add the hook to `sys.meta_path`, unless it is already there."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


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
        if relative not in NAMES:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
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
    """Loads a module as usual, then gives it a `__getattr__` for its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        old_names = NAMES[self.name.removeprefix(_PREFIX)]

        def find_old_name(name: str) -> object:
            if name not in old_names:
                raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
            path, _, attribute = old_names[name].rpartition(":")
            return getattr(importlib.import_module(_PREFIX + path) if path else module, attribute)

        vars(module)["__getattr__"] = find_old_name
