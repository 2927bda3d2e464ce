"""Atomic writes of files and directories: write under a temporary name, then rename.

The temporary name is `.NAME.RANDOM.tmp`, in the target's directory. It is deleted after an error,
and `remove_incomplete` deletes the ones that killed writers leave behind. `sync=False` skips the
fsync, which can take a minute on a busy disk. Use it for data that need not survive a crash.
"""

import errno
import filecmp
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from megadistill.common.utils.locks import try_lock_directory
from megadistill.common.utils.user_files import discard, is_real_directory, set_aside

RANDOM_BYTES = 4
"""Length of the random part of a temporary name, which is written in hexadecimal."""


def write_atomic(file: Path, text: str, *, sync: bool = True) -> None:
    """Write `text` so that a reader sees either the old content or the complete new content."""
    with atomic_file(file, sync=sync) as temporary:
        temporary.write_text(text, encoding="utf-8")


@contextmanager
def atomic_file(target: Path, *, sync: bool = True) -> Iterator[Path]:
    """Yield a temporary path that replaces the file `target` if the block succeeds.

    If `target` is a device or a pipe, such as /dev/null, yield it directly. Renaming over it would
    turn it into a regular file for every user.
    """
    if target.parent == Path("/dev") or (target.exists() and not target.is_file()):
        yield target
        return
    temporary = _temporary_path(target)
    try:
        with _errors_name_target(temporary, target):
            yield temporary
            if sync:
                _sync_file(temporary)
            temporary.replace(target)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link `source` to `target`, or copy it if the file system cannot link it."""
    if target.exists() and target.samefile(source):
        return  # Renaming one hard link over another does nothing and would leave both.
    with atomic_file(target, sync=False) as temporary:
        try:
            os.link(source, temporary)
        except OSError:
            shutil.copyfile(source, temporary)


@contextmanager
def atomic_files(folder: Path, name: str) -> Iterator[Path]:
    """Yield a temporary directory whose files move into `folder` only if the block succeeds.

    They replace files of the same name. `name` is the name under which `remove_incomplete` finds
    the leftovers of a killed writer.
    """
    folder.mkdir(parents=True, exist_ok=True)
    temporary = _temporary_path(folder / name)
    try:
        with _new_directory(temporary, folder):
            yield temporary
            sync_tree(temporary)
            for file in temporary.iterdir():
                file.replace(folder / file.name)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


@contextmanager
def atomic_directory(target: Path, *, replace: bool = False, sync: bool = True) -> Iterator[Path]:
    """Yield a temporary directory that becomes `target` on success and is deleted on failure.

    Its files are made readable to everyone who can read the directory. Raises `ValueError` if
    `target` exists, unless it is an empty directory or `replace` is set. `replace` deletes all
    that the old directory holds, so the caller must know that it wrote all of it.
    """
    is_empty = is_real_directory(target) and not any(target.iterdir())
    if not replace and os.path.lexists(target) and not is_empty:
        raise ValueError(f"{target}: already exists; delete it or choose another directory")
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = _temporary_path(target)
    previous = _temporary_path(target)
    try:
        with _new_directory(temporary, target):
            yield temporary
            _grant_read_access(temporary)
            if sync:
                sync_tree(temporary)
            if replace and is_real_directory(target):
                target.rename(previous)
            elif replace:
                set_aside(target)
            temporary.rename(target)
        shutil.rmtree(previous, ignore_errors=True)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def move_directory(source: Path, target: Path) -> None:
    """Move a directory so that `target` appears atomically, even across file systems.

    If the move is interrupted, call this again to finish it. If `target` already exists, the files
    of which it has no copy are kept (see `user_files.rescue`).
    """

    def has_copy(name: str) -> bool:
        return (target / name).is_file() and filecmp.cmp(source / name, target / name)

    if not target.exists():
        try:
            source.rename(target)
        except OSError:
            remove_incomplete(target.parent, target.name)
            with atomic_directory(target) as temporary:
                shutil.copytree(source, temporary, dirs_exist_ok=True)
    discard(source, has_copy, ignore_errors=True)


def remove_incomplete(directory: Path, name: str = "*") -> None:
    """Delete the temporary files and directories of `name` that killed writers left behind.

    A directory that is still being written is locked and therefore kept. Files have no such
    protection, so the caller must ensure that no file of that name is being written.
    """
    for leftover in directory.glob(f".{name}.{'[0-9a-f]' * 2 * RANDOM_BYTES}.tmp"):
        if leftover.is_symlink():
            continue
        if leftover.is_dir():
            with try_lock_directory(leftover) as acquired:
                if acquired:
                    shutil.rmtree(leftover)
        else:
            leftover.unlink()


def sync_tree(directory: Path) -> dict[str, int]:
    """Flush every file under `directory` to disk and return their sizes by relative path."""
    sizes: dict[str, int] = {}
    for file in sorted(directory.rglob("*")):
        if file.is_file():
            _sync_file(file)
            sizes[str(file.relative_to(directory))] = file.stat().st_size
    return sizes


def sync_directory(directory: Path) -> None:
    """Flush a directory's entries to disk, if its file system can. A file's fsync does not."""
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(handle)


@contextmanager
def _new_directory(temporary: Path, target: Path) -> Iterator[None]:
    """Create the temporary directory and lock it, so that `remove_incomplete` leaves it alone."""
    with _errors_name_target(temporary, target):
        temporary.mkdir()
        with try_lock_directory(temporary):
            yield


@contextmanager
def _errors_name_target(temporary: Path, target: Path) -> Iterator[None]:
    """Make an `OSError` raised in the block name the target instead of the temporary path."""
    try:
        yield
    except OSError as error:
        if error.errno is not None:  # Without an errno, the error has a custom message.
            error.filename = str(error.filename or target).replace(str(temporary), str(target))
        raise


def _temporary_path(target: Path) -> Path:
    return target.with_name(f".{target.name}.{secrets.token_hex(RANDOM_BYTES)}.tmp")


def _sync_file(file: Path) -> None:
    with file.open("rb") as stream:
        os.fsync(stream.fileno())


def _grant_read_access(directory: Path) -> None:
    """Give files the directory's read permissions.

    Some libraries create files that only their owner can read, regardless of the umask.
    """
    readers = directory.stat().st_mode & 0o444
    for file in directory.rglob("*"):
        if file.is_file() and not file.is_symlink():
            file.chmod(file.stat().st_mode | readers)
