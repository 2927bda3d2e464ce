"""Files and directories that are whole or absent: made under another name, then renamed.

The other name is hidden and lies beside the final one, `.NAME.RANDOM.tmp`. After an error it is
deleted; what a killed writer left, `remove_torn` deletes. `sync=False` does not wait for the disk,
which takes a minute on a busy one: for what need not survive a crash of the machine.
"""

import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from megadistill.support.locks import try_lock_directory

RANDOM_BYTES = 4
"""In the other name, as hexadecimal digits."""


def write_atomic(file: Path, text: str, *, sync: bool = True) -> None:
    """Write so that a reader sees the old content or the new, never a part."""
    with atomic_file(file, sync=sync) as made:
        made.write_text(text, encoding="utf-8")


@contextmanager
def atomic_file(target: Path, *, sync: bool = True) -> Iterator[Path]:
    """Where to write what becomes the file `target`, replacing it, when the block ends well.

    That is a device itself, such as /dev/null: renamed over, it would be a file for everybody.
    """
    if target.parent == Path("/dev") or (target.exists() and not target.is_file()):
        yield target
        return
    made = _beside(target)
    try:
        with _named(made, target):
            yield made
            if sync:
                _sync_file(made)
            made.replace(target)
    except BaseException:
        with suppress(OSError):
            made.unlink()
        raise


def link_or_copy(source: Path, target: Path) -> None:
    """Make `target` the same file, or a copy of it where the file system has no hard links."""
    if target.exists() and target.samefile(source):
        return  # renaming one link of a file to another does nothing, and would leave both
    with atomic_file(target, sync=False) as made:
        try:
            os.link(source, made)
        except OSError:
            shutil.copyfile(source, made)


@contextmanager
def atomic_files(folder: Path, name: str) -> Iterator[Path]:
    """A directory whose files replace those of `folder` when the block ends well: all, or none.

    What a killed writer leaves is found by `name`.
    """
    folder.mkdir(parents=True, exist_ok=True)
    made = _beside(folder / name)
    try:
        with _new_directory(made, folder):
            yield made
            sync_tree(made)
            for file in made.iterdir():
                file.replace(folder / file.name)
    finally:
        shutil.rmtree(made, ignore_errors=True)


@contextmanager
def atomic_directory(target: Path, *, replace: bool = False, sync: bool = True) -> Iterator[Path]:
    """A new directory that becomes `target` when the block ends well, and is deleted otherwise.

    Its files are opened to those who may read the directory. Raises `ValueError` where `target` is
    there, and not an empty directory, unless it may be replaced.
    """
    if not replace and target.exists() and not (target.is_dir() and not any(target.iterdir())):
        raise ValueError(f"{target}: already exists; delete it or choose another directory")
    target.parent.mkdir(parents=True, exist_ok=True)
    made, aside = _beside(target), _beside(target)
    try:
        with _new_directory(made, target):
            yield made
            _open_to_readers(made)
            if sync:
                sync_tree(made)
            if replace and target.exists():
                target.rename(aside)
            made.rename(target)
        shutil.rmtree(aside, ignore_errors=True)
    finally:
        shutil.rmtree(made, ignore_errors=True)


def move_directory(source: Path, target: Path) -> None:
    """Move it so that `target` is whole or absent, also to another disk; after a kill the same call goes on."""
    if not target.exists():
        try:
            source.rename(target)
        except OSError:
            remove_torn(target.parent, target.name)
            with atomic_directory(target) as made:
                shutil.copytree(source, made, dirs_exist_ok=True)
    shutil.rmtree(source, ignore_errors=True)


def remove_torn(directory: Path, name: str = "*") -> None:
    """Delete what killed writers of `name` left in `directory`. Nobody may be writing a file of that name;
    a directory that somebody writes stays."""
    for left in directory.glob(f".{name}.{'[0-9a-f]' * 2 * RANDOM_BYTES}.tmp"):
        if left.is_dir():
            with try_lock_directory(left) as acquired:
                if acquired:
                    shutil.rmtree(left)
        else:
            left.unlink()


def sync_tree(directory: Path) -> dict[str, int]:
    """Flush every file below `directory` to disk; relative name -> size in bytes."""
    sizes: dict[str, int] = {}
    for file in sorted(directory.rglob("*")):
        if file.is_file():
            _sync_file(file)
            sizes[str(file.relative_to(directory))] = file.stat().st_size
    return sizes


@contextmanager
def _new_directory(made: Path, target: Path) -> Iterator[None]:
    """Inside it nobody else's `remove_torn` deletes what is made here of `target`."""
    with _named(made, target):
        made.mkdir()
        with try_lock_directory(made):
            yield


@contextmanager
def _named(made: Path, target: Path) -> Iterator[None]:
    """Errors of the system inside it name the target, not what lies beside it for a while."""
    try:
        yield
    except OSError as error:
        if error.errno is not None:  # else it has words of its own
            error.filename = str(error.filename or target).replace(str(made), str(target))
        raise


def _beside(target: Path) -> Path:
    return target.with_name(f".{target.name}.{secrets.token_hex(RANDOM_BYTES)}.tmp")


def _sync_file(file: Path) -> None:
    with file.open("rb") as stream:
        os.fsync(stream.fileno())


def _open_to_readers(directory: Path) -> None:
    """Some libraries make files that only their owner may read, whatever the umask says."""
    readers = directory.stat().st_mode & 0o444
    for file in directory.rglob("*"):
        if file.is_file() and not file.is_symlink():
            file.chmod(file.stat().st_mode | readers)
