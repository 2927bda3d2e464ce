"""Deletes a directory that megadistill wrote, without losing what a user has put into it.

Nothing here follows a symbolic link. megadistill creates no links in the directories that it
deletes, so a link is always the user's.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from itertools import count
from pathlib import Path

log = logging.getLogger(__name__)

IsOurs = Callable[[str], bool]
"""Returns whether megadistill wrote a file, given its path relative to the directory."""
NFS_PREFIX = ".nfs"
"""The prefix of the name that NFS gives a deleted file while it is still open."""


def contents(directory: Path) -> Iterator[Path]:
    """Yield every file and link under `directory`, without entering the links."""
    for entry in sorted(directory.iterdir()):
        if is_real_directory(entry):
            yield from contents(entry)
        else:
            yield entry


def is_real_directory(path: Path) -> bool:
    """Return whether `path` is a directory, and not a link to one."""
    return path.is_dir() and not path.is_symlink()


def stamps(directory: Path) -> dict[str, str]:
    """Return the size and modification time of each file, by its relative path."""
    return {str(file.relative_to(directory)): _stamp(file) for file in contents(directory)}


def unchanged_since(directory: Path, recorded: Mapping[str, str]) -> IsOurs:
    """Build the test that accepts the files which still have their `recorded` stamps."""
    return lambda name: recorded.get(name) == _stamp(directory / name)


def foreign_names(directory: Path, is_ours: IsOurs) -> Iterator[str]:
    """Yield the relative paths of the links in `directory`, and of the files that are not ours."""
    for entry in contents(directory):
        name = str(entry.relative_to(directory))
        if entry.is_symlink() or not (entry.name.startswith(NFS_PREFIX) or is_ours(name)):
            yield name


def discard(directory: Path, is_ours: IsOurs, *, ignore_errors: bool = False) -> None:
    """Delete `directory` if it exists, after `rescue` has moved the user's files out of it."""
    rescue(directory, is_ours)
    if directory.exists():
        shutil.rmtree(directory, ignore_errors=ignore_errors)


def rescue(directory: Path, is_ours: IsOurs) -> None:
    """Move the user's files and links from `directory` to `NAME.kept-N` beside it.

    If `directory` is itself a link or a file, it gets that name.
    """
    if not is_real_directory(directory):
        set_aside(directory)
        return
    if not (names := list(foreign_names(directory, is_ours))):
        return
    kept = _kept_path(directory)
    kept.mkdir(mode=directory.stat().st_mode & 0o777)
    for name in names:
        move(directory / name, kept / name)
    log.warning("%s: moved files that you may need, such as %s, to %s.", directory, names[0], kept)


def set_aside(path: Path) -> None:
    """Rename a file, link or directory to `NAME.kept-N`, if it exists."""
    if os.path.lexists(path):
        kept = _kept_path(path)
        path.rename(kept)
        log.warning("%s: was in the way, so it was renamed to %s.", path, kept.name)


def move(source: Path, target: Path) -> None:
    """Rename `source` to the unused path `target`. A link keeps pointing to the same place."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_symlink():
        target.symlink_to(os.path.realpath(source))  # Unlike `resolve`, it accepts a loop.
        source.unlink()
    else:
        source.rename(target)


def unused_path(stem: Path) -> Path:
    """Return the first of `STEM-1`, `STEM-2` and so on that does not exist."""
    paths = (stem.with_name(f"{stem.name}-{number}") for number in count(1))
    return next(path for path in paths if not os.path.lexists(path))


def _kept_path(path: Path) -> Path:
    return unused_path(path.with_name(f"{path.name}.kept"))


def _stamp(file: Path) -> str:
    status = file.lstat()
    return f"{status.st_size}-{status.st_mtime_ns}"
