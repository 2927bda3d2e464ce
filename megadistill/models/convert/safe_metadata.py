"""Reads and writes the pickles of a distributed checkpoint without running any code from them."""

import pathlib
import pickle
import zipfile
from collections.abc import Mapping
from enum import EnumType
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch.distributed.checkpoint import filesystem, metadata, planner, storage


class SafeFileSystemReader(filesystem.FileSystemReader):
    """A reader for untrusted checkpoints, whose metadata may contain only allowlisted classes."""

    def read_metadata(self, *args: Any, **kwargs: Any) -> metadata.Metadata:
        """Read the checkpoint's metadata. Raises `ValueError` if the file holds anything else."""
        file = Path(self.path) / ".metadata"
        with file.open("rb") as stream:
            loaded = MetadataUnpickler(stream, file).load()
        if not isinstance(loaded, metadata.Metadata):
            raise ValueError(f"{file}: found {type(loaded).__name__}, expected Metadata")
        for info in loaded.storage_data.values():
            if Path(info.relative_path).name != info.relative_path:
                raise ValueError(
                    f"{file}: found {info.relative_path!r}, expected a plain file name"
                )
        return loaded


class PortableFileSystemWriter(filesystem.FileSystemWriter):
    """A writer whose metadata does not depend on where the checkpoint is."""

    def storage_meta(self) -> metadata.StorageMeta:
        """Leave out the directory, which would be wrong in a copy of the checkpoint."""
        return metadata.StorageMeta(save_id=self.save_id)


class _Opaque(dict[Any, Any]):
    """A stand-in for an object of any class, which keeps only its attributes, as items."""

    __hash__ = object.__hash__  # type: ignore[assignment]  # It may be a key.

    def __init__(self, *args: object, **kwargs: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        self.update(state if isinstance(state, dict) else {})

    def __call__(self, *args: object) -> _Opaque:
        return _Opaque()

    append = extend = __call__


class _InertUnpickler(pickle.Unpickler):
    """An unpickler that imports nothing, and replaces every object and tensor by an `_Opaque`."""

    def find_class(self, module: str, name: str) -> Any:
        return _Opaque

    def persistent_load(self, pid: object) -> None:
        return None


def read_plain_values(stream: BinaryIO) -> Any:
    """Read the numbers, strings and containers that `torch.save` wrote, whatever else it holds."""
    with zipfile.ZipFile(stream) as archive:
        folder = archive.namelist()[0].partition("/")[0]
        with archive.open(f"{folder}/data.pkl") as data:
            return _InertUnpickler(data).load()


class MetadataUnpickler(pickle.Unpickler):
    """An unpickler that builds only the classes used in checkpoint metadata."""

    def __init__(self, stream: BinaryIO, file: Path) -> None:
        super().__init__(stream)
        self._file = file

    def find_class(self, module: str, name: str) -> Any:
        """Resolve an allowlisted class or constant, and reject everything else."""
        if (module, name) in _ALLOWED:
            return _ALLOWED[module, name]
        value = vars(torch).get(name) if module == "torch" else None
        if isinstance(value, torch.dtype | torch.layout):
            return value
        if module.startswith("megatron.core.dist_checkpointing."):
            return _Opaque
        if (module, name) == ("builtins", "getattr"):
            return self._member
        raise self._refusal(f"{module}.{name}")

    def _member(self, kind: Any, name: str) -> Any:
        """Look up an enum member, which Python 3.11.2 (Debian 12) stored as a `getattr` call."""
        if not isinstance(kind, EnumType):
            raise self._refusal(f"{kind}.{name}")
        return kind[name]

    def _refusal(self, what: str) -> ValueError:
        return ValueError(
            f"{self._file}: refusing to load {what}, which does not belong in checkpoint "
            "metadata. Do not trust this checkpoint."
        )


_CLASSES = (
    metadata.BytesStorageMetadata,
    metadata.ChunkStorageMetadata,
    metadata.Metadata,
    metadata.MetadataIndex,
    metadata.StorageMeta,
    metadata.TensorProperties,
    metadata.TensorStorageMetadata,
    metadata._MEM_FORMAT_ENCODING,
    filesystem._StorageInfo,
    filesystem._StoragePrefix,
    planner.BytesIOWriteData,
    planner.SavePlan,
    planner.TensorWriteData,
    planner.WriteItem,
    planner.WriteItemType,
    storage.WriteResult,
)
_ALLOWED: Mapping[tuple[str, str], Any] = {
    **{(kind.__module__, kind.__qualname__): kind for kind in _CLASSES},
    ("torch", "Size"): torch.Size,
    ("torch.serialization", "_get_layout"): torch.serialization._get_layout,
    ("pathlib", "PosixPath"): pathlib.PurePosixPath,
    ("pathlib._local", "PosixPath"): pathlib.PurePosixPath,  # Python 3.13
    ("pathlib", "PurePosixPath"): pathlib.PurePosixPath,
}
