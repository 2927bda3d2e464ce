"""Hashes an environment's settings and source files, without running any of its code."""

import ast
from collections.abc import Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.config.environments import EnvironmentConfig

RUNTIME_SETTINGS = {"max_concurrent", "start_timeout_s"}
"""The settings on which no finished episode depends."""


def environment_hash(config: EnvironmentConfig) -> str:
    """Hash the settings, the modules that they name, and the user's modules that those import."""
    paths = filter(None, [config.import_path, *config.tools, *config.reward_functions])
    files = {file for path in paths for file in _source_files(path.partition(":")[0])}
    settings = config.model_dump(mode="json", exclude=RUNTIME_SETTINGS, exclude_defaults=True)
    return content_hash([settings, sorted(map(fingerprint, files))])


def _source_files(module: str) -> set[Path]:
    """Follow a module's imports within its package and, unless it is installed, its directory."""
    package = module.partition(".")[0]
    spec = PathFinder.find_spec(package, [str(Path.cwd())])
    if spec is None or spec.origin is None:
        spec = find_spec(package) or spec
    locations = [] if spec is None else spec.submodule_search_locations or [spec.origin or ""]
    files: set[Path] = set()
    for root in (Path(location).resolve().parent for location in locations if location):
        is_installed = root.name in ("site-packages", "dist-packages")
        waiting = list(_files_of(root, module))
        if package == "megadistill":  # An upgrade must not invalidate results.
            return set(waiting[-1:])
        while waiting:
            if (file := waiting.pop()) in files:
                continue
            files.add(file)
            for name in _imports(file, root):
                top = name.partition(".")[0]
                if top == package or not (is_installed or top == "megadistill"):
                    waiting += _files_of(root, name)
    return files


def _files_of(root: Path, module: str) -> Iterator[Path]:
    """Yield the files under `root` that importing a module runs, ending with its own."""
    for part in module.split("."):
        yield from filter(Path.is_file, [root / f"{part}.py", root / part / "__init__.py"])
        root /= part


def _imports(file: Path, root: Path) -> Iterator[str]:
    """Yield the absolute name of everything that a file imports, also inside functions."""
    try:
        tree = ast.parse(file.read_bytes())
    except SyntaxError:  # A worker reports it, if it ever imports the file.
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = file.relative_to(root).parts[: -node.level]
            for alias in node.names:
                yield ".".join(filter(None, [*parents, node.module, alias.name]))
