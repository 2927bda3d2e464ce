"""Reads rectangular parts of a checkpoint's tensors, without reading the rest of their chunks.

PyTorch's reader loads a whole stored chunk for every part of it. The many ranks that divide a
matrix would thus each read all of it, unless the same layout had saved it.

Shape legend: C stored chunks of a tensor, A its axes.
"""

import io
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, cast

import numpy as np
import torch
from torch import Tensor
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex, TensorStorageMetadata
from torch.distributed.checkpoint.utils import _create_file_view

Target = tuple[Sequence[int], Tensor]
"""The offsets of a part of a global tensor, and the tensor into which that part is read."""
Region = tuple[slice, ...]

READ_BYTES = 1 << 26
"""The most bytes of tensor data that a rank holds in host memory while it reads."""


def read_parts(
    directory: Path, metadata: Metadata, targets: Mapping[str, Sequence[Target]]
) -> None:
    """Fill each key's targets. Elements beyond the stored shape are left as they are."""
    reads: dict[MetadataIndex, list[tuple[Region, Tensor]]] = defaultdict(list)
    for key, own in targets.items():
        stored = metadata.state_dict_metadata[key]
        assert isinstance(stored, TensorStorageMetadata)
        if sum(chunk.sizes.numel() for chunk in stored.chunks) != stored.size.numel():
            raise ValueError(f"{directory}: the stored chunks of {key} do not cover that tensor.")
        for offsets, region, view in _overlaps(stored, own):
            reads[MetadataIndex(key, offsets)].append((region, view))
    places = metadata.storage_data
    by_file: dict[str, list[MetadataIndex]] = defaultdict(list)
    for index in sorted(reads, key=lambda index: places[index].offset):
        by_file[places[index].relative_path].append(index)
    for name, indices in by_file.items():
        # The default buffer is one block, which takes megabytes on a parallel file system.
        with io.BufferedReader(io.FileIO(directory / name), buffer_size=512) as file:
            for index in indices:
                _read_chunk(file, places[index].offset, places[index].length, reads[index])


def _overlaps(
    stored: TensorStorageMetadata, targets: Sequence[Target]
) -> Iterator[tuple[torch.Size, Region, Tensor]]:
    """Yield the offsets of a stored chunk, a region of it, and the view of a target to fill."""
    starts_CA = np.array([chunk.offsets for chunk in stored.chunks])
    ends_CA = starts_CA + [chunk.sizes for chunk in stored.chunks]
    for offsets, target in targets:
        low_CA = np.maximum(starts_CA, offsets)
        high_CA = np.minimum(ends_CA, np.add(offsets, target.shape))
        for chunk in np.flatnonzero((low_CA < high_CA).all(axis=1)):
            in_chunk, in_target = (
                tuple(map(slice, low_CA[chunk] - origin_A, high_CA[chunk] - origin_A, strict=True))
                for origin_A in (starts_CA[chunk], offsets)
            )
            yield stored.chunks[chunk].offsets, in_chunk, target[in_target]


def _read_chunk(
    file: io.BufferedReader[io.FileIO],
    start: int,
    length: int,
    reads: Sequence[tuple[Region, Tensor]],
) -> None:
    # A tensor that is loaded to the meta device has no data, but knows where its data is.
    archive = cast(IO[bytes], _create_file_view(file, start, length))
    chunk = torch.load(archive, map_location="meta", weights_only=True)
    for region, target in reads:
        _copy(file, start + chunk.untyped_storage()._checkpoint_offset, chunk[region], target)


def _copy(
    file: io.BufferedReader[io.FileIO], storage_start: int, source: Tensor, target: Tensor
) -> None:
    """Read the bytes that the meta tensor `source` spans, and copy its elements to `target`."""
    spans = [(size - 1) * source.stride(axis) for axis, size in enumerate(source.shape)]
    num_bytes = (sum(spans) + 1) * source.itemsize
    if num_bytes > READ_BYTES:
        axis = spans.index(max(spans))
        for halves in zip(source.chunk(2, axis), target.chunk(2, axis), strict=True):
            _copy(file, storage_start, *halves)
        return
    data = torch.empty(num_bytes, dtype=torch.uint8)
    file.seek(storage_start + int(source.storage_offset()) * source.itemsize)
    if file.readinto(data.numpy().data) != num_bytes:
        raise ValueError(f"{file.name}: the file is truncated. Use another checkpoint.")
    target.copy_(data.view(source.dtype).as_strided(source.shape, source.stride()))
