"""Makes every Python process that the tests start cheaper, without changing its results.

Importing torch and Megatron-Core allocates millions of objects that live until exit. Scanning them
during the import and again at shutdown takes a third of a short process's CPU time.
"""

import atexit
import gc
import marshal
import os
import posix
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import source_hash
from io import BufferedWriter, FileIO
from pathlib import Path

_CACHE = Path(__file__).with_name("__pycache__")

gc.set_threshold(200_000)


@atexit.register
def _skip_final_collections():
    if "triton" not in sys.modules:  # It would report its uncollected objects as leaks.
        gc.freeze()


def _store(cache, value):
    """Write a value if possible. Tests patch `os` and pathlib, so this uses neither to write."""
    partial = f"{cache}.{os.urandom(8).hex()}"
    with suppress(OSError):
        with BufferedWriter(FileIO(partial, "w")) as stream:
            stream.write(marshal.dumps(value))
        posix.replace(partial, cache)


def _stored(cache, compute):
    """Read a value from a file, or compute it and write it there."""
    try:
        with FileIO(cache) as stream:
            return marshal.loads(stream.read())
    except (OSError, EOFError, ValueError, TypeError):  # It is missing or damaged.
        value = compute()
    _store(cache, value)
    return value


def _cache_docstrings(extraction):
    """Store the docstrings of each config class's fields, under the hash of its source file.

    pydantic would otherwise tokenize and parse all these classes at the start of every command.
    """
    extract = extraction.extract_docstrings_from_cls

    def cached_extract(cls, use_inspect=False):
        if not cls.__module__.startswith("megadistill.config."):
            return extract(cls, use_inspect)
        source = source_hash(Path(sys.modules[cls.__module__].__file__).read_bytes()).hex()
        cache = _CACHE / f"{cls.__qualname__}-{source}.marshal"
        if cache.exists():
            return marshal.loads(cache.read_bytes())
        if docstrings := extract(cls, use_inspect):
            _store(cache, docstrings)
        return docstrings

    extraction.extract_docstrings_from_cls = cached_extract


def _cache_scan(import_utils):
    """Store the names that transformers' models export in `__pycache__`, for other processes.

    Every import of transformers would otherwise read the source of all its models twice.
    """
    scan = import_utils.create_import_structure_from_path
    source = Path(import_utils.__file__)
    models = source.parents[1] / "models"
    installation = f"{source.stat().st_ino}-{source.stat().st_ctime_ns}"
    cache = _CACHE / f"transformers-{installation}.marshal"

    def cached_scan(path):
        if Path(path) not in (models, models / "__init__.py"):
            return scan(path)
        return _stored(cache, lambda: scan(path))

    import_utils.create_import_structure_from_path = cached_scan


def _speed_up_transformers(import_utils):
    _cache_scan(import_utils)
    # transformers needs scikit-learn, a two-second import, only for assisted decoding and its own
    # metrics. `--all` keeps the real check, so that it covers the package's `quick_imports`.
    if not os.environ.get("_MEGADISTILL_ALL_TESTS"):
        import_utils.is_sklearn_available = lambda: False


def _cache_distributions(metadata):
    """Store which distribution provides each package, which transformers asks when imported."""
    read = metadata.packages_distributions

    def cached_read():
        installed = sorted(str(one) for path in sys.path for one in Path(path).glob("*-info"))
        cache = _CACHE / f"distributions-{source_hash(repr(installed).encode()).hex()}.marshal"
        return _stored(cache, read)

    metadata.packages_distributions = cached_read


def _cache_generated_methods(dataclasses):
    """Store the bytecode of the methods that `dataclass` generates, thousands for torch alone."""

    def cached_exec(source, *namespaces):
        cache = f"{_CACHE}/method-{source_hash(source.encode()).hex()}.marshal"
        exec(_stored(cache, lambda: compile(source, "<string>", "exec")), *namespaces)

    dataclasses.exec = cached_exec


def _patch_language_once(interpreter):
    """Make Triton's interpreter redirect `triton.language` once per launch and module.

    It would do so at every call of a device function, which takes almost half of its time.
    """
    patch = interpreter._patch_lang
    launch = interpreter.GridExecutor.__call__
    patched = set()

    def patch_once(function):
        if id(function.__globals__) in patched:
            return None  # Only a launch uses the result, and it patches first.
        patched.add(id(function.__globals__))
        return patch(function)

    def launch_afresh(executor, *args, **kwargs):
        patched.clear()  # The previous launch has restored the language.
        return launch(executor, *args, **kwargs)

    interpreter._patch_lang = patch_once
    interpreter.GridExecutor.__call__ = launch_afresh


_PATCHES = {
    "dataclasses": _cache_generated_methods,
    "importlib.metadata": _cache_distributions,
    "pydantic._internal._docs_extraction": _cache_docstrings,
    "transformers.utils.import_utils": _speed_up_transformers,
    "triton.runtime.interpreter": _patch_language_once,
}


class _Patcher:
    """A meta path finder that applies one of `_PATCHES` right after its module has executed."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path) if name in _PATCHES else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_then_patch(module):
            execute(module)
            _PATCHES[name](module)

        spec.loader.exec_module = execute_then_patch
        return spec


sys.meta_path.insert(0, _Patcher)


def hand_over_to_fork_server():
    """Let `tests/forking` run this command, if it can. In that case, this does not return."""
    is_ours = " ".join(sys.orig_argv[1:3]).startswith(("-m megadistill", "-m tests.forking."))
    if not is_ours or "_MEGADISTILL_FORK_SOCKET" not in os.environ:
        return
    sys.path.insert(0, str(Path(__file__).parents[2]))
    from tests.forking.proxy import hand_over

    del sys.path[0]
    hand_over()


# Another sitecustomize that imports this one decides for itself whether to hand over.
if __name__ == "sitecustomize":
    hand_over_to_fork_server()
