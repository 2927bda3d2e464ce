"""Import large libraries quickly, and report a failed import as what it is."""

import gc
import importlib.metadata
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_restorers: list[Callable[[], None]] = []
"""One function for each open `quick_imports` block, outermost first."""


class BrokenImportError(ImportError):
    """A failed import, described by the module that failed and its original error."""


@contextmanager
def quick_imports(*unused: str) -> Iterator[None]:
    """Speed up imports of large packages in this block by more than a third.

    `unused` names modules that those packages import if installed but work without. They appear to
    be missing inside the block. Every change is undone when the block ends, even with an exception,
    and in any process forked inside it, such as a vLLM worker. A failed import raises
    `BrokenImportError`.
    """
    hidden = set(unused) - sys.modules.keys()
    packages_distributions = importlib.metadata.packages_distributions
    was_collecting = gc.isenabled()

    def restore() -> None:
        if was_collecting:
            gc.enable()
        importlib.metadata.packages_distributions = packages_distributions
        for name in hidden:
            sys.modules.pop(name, None)

    _restorers.append(restore)
    # A None entry makes the import fail.
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]
    _make_transformers_look_again(hidden)
    # transformers maps modules to distributions, which reads every installed package. It works
    # without the map.
    importlib.metadata.packages_distributions = dict
    # Importing allocates millions of objects that live until exit. Collecting during the import, or
    # scanning them later, costs seconds and frees nothing.
    gc.disable()
    try:
        with explained_imports():
            yield
        gc.freeze()
    finally:
        if restore in _restorers:  # A forked child has already restored everything.
            _restorers.remove(restore)
            restore()


def _make_transformers_look_again(packages: set[str]) -> None:
    """Make transformers forget that it found `packages`, or it would try to import them."""
    checks = sys.modules.get("transformers.utils.import_utils")
    for package in packages:
        check = getattr(checks, f"is_{package}_available", None)
        if check is not None and hasattr(check, "cache_clear"):
            check.cache_clear()


def _restore_in_child() -> None:
    while _restorers:
        _restorers.pop()()


os.register_at_fork(after_in_child=_restore_in_child)


@contextmanager
def explained_imports() -> Iterator[None]:
    """Raise `BrokenImportError` for an import that fails in this block, whatever it raised.

    Use it inside a `try` that blames the user's files. Libraries import lazily, and a broken native
    package raises `OSError`, `RuntimeError` or `ValueError` as often as `ImportError`.
    """
    try:
        yield
    except BrokenImportError:
        raise
    except Exception as error:
        if not isinstance(error, ImportError) and _importing_module(error) is None:
            raise
        raise _explain(error) from error


def _explain(error: BaseException) -> BrokenImportError:
    """Describe the deepest import failure in the chain of causes."""
    # transformers replaces the real error with "Could not import module 'LlamaConfig'".
    while (cause := error.__cause__) and (
        isinstance(cause, ImportError) or _importing_module(cause)
    ):
        error = cause
    module = _importing_module(error)
    subject = f"Importing {module}" if module else "An import"
    return BrokenImportError(
        f"{subject} failed with {type(error).__name__}: {str(error).strip().rstrip('.')}. "
        f"Install or repair that package in the environment {sys.prefix}.",
        name=module or getattr(error, "name", None),
    )


def _importing_module(error: BaseException) -> str | None:
    """Return the innermost module whose top-level code the error passed through, if any."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    modules = [frame.f_globals for frame in frames if frame.f_code.co_name == "<module>"]
    # Code run by `exec`, such as a compiled chat template, also has such a frame but no spec.
    names = [module["__name__"] for module in modules if module.get("__spec__")]
    return next((name for name in reversed(names) if name != "__main__"), None)
