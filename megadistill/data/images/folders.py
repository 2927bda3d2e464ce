"""Finds the file that a row names, and keeps rows from reading images outside their folders."""

import os
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Self

from megadistill.config.rows import SidecarConfig, field_names


@dataclass(frozen=True)
class ImageFolders:
    """The folders in which a row's paths start, and below which its images must be."""

    roots: tuple[Path, ...]
    is_confined: bool = True

    @classmethod
    def of(cls, folder: Path, settings: SidecarConfig) -> Self:
        """Combine the folder of a row's data with the source's `image_root`."""
        roots = (*map(Path, field_names(settings.image_root)), folder)
        return cls((*roots, *_snapshot_around(folder)), is_confined=not settings.is_lenient)

    def may_have(self, text: str) -> bool:
        """Rule out most texts that are no paths. A cluster's file system is slow to do that."""
        if text.startswith(("/", ".", "~", "file://")):
            return True
        name = text.partition("/")[0]
        return any(names is None or name in names for names in self._listings)

    @cached_property
    def _listings(self) -> list[frozenset[str] | None]:
        return [_listing(root) for root in (*self.roots, Path())]

    def find(self, text: str) -> Path | None:
        """Return the file at a row's path, if there is one, whether or not the row may read it."""
        path = os.path.expanduser(text.removeprefix("file://"))  # noqa: PTH111 - `~a.png` is a name
        # LLaMA-Factory's paths start at the data file, and ms-swift's at the working directory.
        files = (*(os.path.join(root, path) for root in self.roots), path)  # noqa: PTH118 - faster
        return next(map(Path, filter(os.path.isfile, files)), None)

    def require(self, text: str) -> Path:
        """Return the file at a row's path. Raises `ValueError` unless the row may read it."""
        file = self.find(text)
        if file is not None and not self.is_confined:
            return file
        roots = [root.resolve() for root in self.roots]
        names = " or ".join(map(str, dict.fromkeys(roots)))
        if file is None:
            raise ValueError(
                f"there is no such file in {names}. If the images have a folder of their own, name "
                "it in the source's `image_root`"
            )
        target = file.resolve()
        if not any(target.is_relative_to(root) or _is_blob(file, target, root) for root in roots):
            raise ValueError(
                f"that is {target}, which is not below {names}. If these rows may read its folder, "
                "name it in the source's `image_root`"
            )
        return target


def _listing(folder: Path) -> frozenset[str] | None:
    """Return the names in a folder, or None if it cannot be listed."""
    try:
        status = os.stat(folder)  # noqa: PTH116 - faster
        return _cached_listing(folder, status.st_ino, status.st_mtime_ns)
    except OSError, ValueError:
        return None


@lru_cache(maxsize=16)
def _cached_listing(folder: Path, *_version: int) -> frozenset[str]:
    return frozenset(os.listdir(folder))  # noqa: PTH208 - faster


def _snapshot_around(folder: Path) -> list[Path]:
    """List the snapshot of the Hugging Face cache that a folder belongs to, if there is one."""
    if "snapshots" not in folder.parts:
        return []
    return [
        one
        for one in (folder, *folder.parents)
        if one.parent.name == "snapshots" and one.parent.parent.name.startswith("datasets--")
    ]


def _is_blob(file: Path, target: Path, root: Path) -> bool:
    """Return whether a file below `root` is a snapshot's link to the Hugging Face cache's blobs."""
    folder = file.parent.resolve()
    repositories = (snapshot.parent.parent for snapshot in _snapshot_around(folder))
    # Repositories may share their blobs, which are then at the top of the cache.
    stores = (owner / "blobs" for one in repositories for owner in (one, one.parent))
    return folder.is_relative_to(root) and any(map(target.is_relative_to, stores))
