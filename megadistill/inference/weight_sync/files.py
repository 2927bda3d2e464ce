"""Weight sync through safetensors files on a file system that trainer and engines share."""

import shutil
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import torch

from megadistill.common.utils.atomic import atomic_directory, remove_incomplete
from megadistill.common.utils.model_files import ADAPTER_WEIGHTS
from megadistill.config.schema import StudentConfig
from megadistill.inference.weight_sync.checksum import Checksum, file_checksum
from megadistill.models.convert.hf_files import writing_model
from megadistill.models.convert.peft_files import write_adapter
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.weight_files import weight_map

SHARD_BYTES = 1 << 30
"""The maximum size of a file. A larger tensor gets a file of its own."""

KEEP = 2
"""The number of versions kept on disk: the newest, and one that an engine may still be reading."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Published:
    """One complete weight version on disk."""

    files: tuple[Path, ...]
    checksum: str

    @property
    def num_bytes(self) -> int:
        return sum(file.stat().st_size for file in self.files)


def published_at(directory: Path) -> Published:
    """Describe the weight files of an existing Hugging Face directory, without copying them.

    This reads every byte once for the checksum. Raises `ValueError` if there are no weight files.
    """
    directory = dequantized(directory)
    names = sorted(set(weight_map(directory).values()))
    files = tuple(directory.absolute() / name for name in names)
    return Published(files=files, checksum=file_checksum(files))


def publish_files(
    tensors: Iterable[tuple[str, torch.Tensor]],
    directory: Path,
    version: int,
    *,
    shard_bytes: int = SHARD_BYTES,
) -> Published:
    """Write `tensors` to `directory/version-NNNNNN/`, and delete all but the newest two versions.

    The tensors are consumed one at a time and not retained. A file holds at most `shard_bytes`, or
    one larger tensor. The version appears atomically, and writing it again after a resume replaces
    it. Only one process may write to `directory` at a time, because leftovers of a killed writer
    are removed first. Raises `ValueError` if there are no tensors.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    remove_incomplete(directory)
    final = directory / f"version-{version:06d}"
    total = Checksum()
    is_empty = True
    # There is no fsync: after a crash the trainer writes the version again, and a shared file
    # system makes closed files visible to other nodes without one.
    with writing_model(final, shard_bytes, replace=True, sync=False) as writer:
        for name, tensor in tensors:
            total.add(name, tensor)
            writer.write(name, tensor)
            is_empty = False
        if is_empty:
            raise ValueError(f"version {version}: there are no tensors to send to the engines.")
    _drop_old(directory, version)
    return Published(files=tuple(sorted(final.glob("*.safetensors"))), checksum=total.hexdigest())


def publish_adapter(
    tensors: Iterable[tuple[str, torch.Tensor]],
    directory: Path,
    version: int,
    student: StudentConfig,
) -> Published:
    """Write only the student's adapters like `publish_files`, as a `peft` directory."""
    assert student.lora is not None
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    remove_incomplete(directory)
    final = directory / f"version-{version:06d}"
    with atomic_directory(final, replace=True, sync=False) as temporary:
        write_adapter(temporary, tensors, student.lora, student.path)
    _drop_old(directory, version)
    file = final / ADAPTER_WEIGHTS
    return Published(files=(file,), checksum=file_checksum([file]))


def _drop_old(directory: Path, version: int) -> None:
    """Keep the newest two versions up to `version`. Higher ones are left from before a resume."""
    names = ((path.name.removeprefix("version-"), path) for path in directory.glob("version-*"))
    versions = sorted((int(name), path) for name, path in names if name.isdecimal())
    past = [path for number, path in versions if number <= version]
    abandoned = [path for number, path in versions if number > version]
    for path in [*past[:-KEEP], *abandoned]:
        shutil.rmtree(path, ignore_errors=True)
