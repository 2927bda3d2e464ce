"""List and copy the configs and job scripts that ship with the package.

`configs` and `slurm` in this directory are the repository's own folders: symlinks in a checkout,
and real files in an installed package. Copies keep the same layout, so relative references between
the files stay valid.
"""

import difflib
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from megadistill.config.core_yaml import read_yaml

FOLDER = Path(__file__).parent
_PATH = re.compile(r"[\w.][\w.-]*(?:/[\w.-]+)*")
_SCHEMA = re.compile(r"^# yaml-language-server: \$schema=(\S+)$", re.MULTILINE)
"""The comment that tells editors where a file's schema is."""


def descriptions() -> dict[str, str]:
    """Return the first sentence of each file by its path, skipping include-only files."""
    paths = sorted(
        path
        for pattern in ("configs/*/[!_]*.yaml", "configs/clusters/*.yaml", "slurm/*.sh")
        for path in FOLDER.glob(pattern)
        if path.name != "env.sh"
    )
    return {str(path.relative_to(FOLDER)): _first_sentence(path) for path in paths}


def copy(name: str, target: Path) -> list[Path]:
    """Copy a shipped file or folder with every file it refers to, and return the copies.

    Raises `ValueError` if the name is unknown, or if a target file exists with different content.
    """
    wanted: dict[Path, None] = {}
    pending = list(_files(_find(name)))
    while pending:
        if (path := pending.pop()) not in wanted:
            wanted[path] = None
            pending += _dependencies(path)
    copies = {path: target / path.relative_to(FOLDER) for path in sorted(wanted)}
    for path, destination in copies.items():
        if destination.exists() and destination.read_bytes() != path.read_bytes():
            raise ValueError(
                f"{destination}: this file already exists and differs from the shipped one. "
                "Move it, or choose another directory."
            )
    for path, destination in copies.items():
        if not destination.exists():
            destination.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, destination)
    return list(copies.values())


def _find(name: str) -> Path:
    for folder in (FOLDER, FOLDER / "configs", FOLDER / "slurm"):
        for suffix in ("", ".yaml", ".sh"):
            path = Path(os.path.normpath(folder / f"{name}{suffix}"))
            if path.exists() and FOLDER in path.parents:
                return path
    known = [*descriptions()]
    similar = difflib.get_close_matches(name, known, n=3, cutoff=0.4)
    raise ValueError(
        f"NAME: found {name!r}, expected a name from `megadistill recipes list`"
        + (f", such as {', '.join(similar)}" if similar else "")
    )


def _files(path: Path) -> Iterator[Path]:
    """Yield the file itself, or every file under a directory."""
    return (file for file in path.rglob("*") if file.is_file()) if path.is_dir() else iter([path])


def _dependencies(path: Path) -> Iterator[Path]:
    """Yield the files that a file refers to, relative to itself or to the working directory."""
    text = path.read_text(encoding="utf-8")
    names: Iterable[str] = []
    if path.suffix == ".yaml":
        texts = [*_strings(read_yaml(text)), *_SCHEMA.findall(text)]
        names = filter(_PATH.fullmatch, texts)
    elif path.suffix == ".sh":
        names = _PATH.findall(re.sub(r"\$\w+/", "", text))
    for name in names:
        for folder in (path.parent, FOLDER):
            # Do not resolve symlinks, which would lead out of the package.
            candidate = Path(os.path.normpath(folder / name))
            if FOLDER in candidate.parents and candidate not in path.parents and candidate.exists():
                yield from _files(candidate)


def _strings(tree: Any) -> Iterator[str]:
    """Yield every string value in parsed YAML."""
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, dict | list):
        for child in tree.values() if isinstance(tree, dict) else tree:
            yield from _strings(child)


def _first_sentence(path: Path) -> str:
    """Return the first sentence of the comment at the top of a file."""
    lines = _SCHEMA.sub("", path.read_text(encoding="utf-8")).lstrip("\n").splitlines()
    comment: list[str] = []
    for line in lines[1:] if lines[0].startswith("#!") else lines:
        if not line.startswith("# "):
            break
        comment.append(line.removeprefix("# "))
    return re.split(r"\.(?: |$)", " ".join(comment), maxsplit=1)[0].removesuffix(":")
