"""Planners that read and write chunks of global tensors with `torch.distributed.checkpoint`.

They work without a process group, so the converter and the trainer's forked writer share them.
"""

import io
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint.default_planner import (
    DefaultLoadPlanner,
    DefaultSavePlanner,
    create_default_local_load_plan,
)
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
)
from torch.distributed.checkpoint.planner import ReadItem, TensorWriteData, WriteItem, WriteItemType

ItemData = torch.Tensor | io.BytesIO
COMMON_FILE = "common.pt"
"""The file of the unsharded state in checkpoints of Megatron-Core 0.16."""
COMMON_KEY = "common_state/shard_0_1"
"""The key of the unsharded state in checkpoints of Megatron-Core 0.19 and later."""


def chunk_item(
    key: str, chunk: ChunkStorageMetadata, global_shape: Sequence[int], dtype: torch.dtype
) -> WriteItem:
    """Build the write item for one chunk of a global tensor."""
    data = TensorWriteData(chunk, TensorProperties(dtype=dtype), torch.Size(global_shape))
    return WriteItem(MetadataIndex(key, chunk.offsets), WriteItemType.SHARD, tensor_data=data)


def serialized(value: object) -> io.BytesIO:
    """Serialize an object as Megatron-Core stores it, in a list of one element."""
    stream = io.BytesIO()
    torch.save([value], stream)
    return stream


class LazySavePlanner(DefaultSavePlanner):
    """A save planner that gets each item's data only when the storage writer requests it."""

    def __init__(self, resolve: Callable[[WriteItem], ItemData]) -> None:
        super().__init__()
        self._resolve = resolve

    def resolve_data(self, write_item: WriteItem) -> ItemData:
        """Return an item's tensor or bytes."""
        return self._resolve(write_item)


class ChunkLoadPlanner(DefaultLoadPlanner):
    """A load planner that fills tensors in place, and collects stored objects in `objects`."""

    def __init__(self, targets: Mapping[str, Sequence[torch.Tensor]]) -> None:
        """Take each key's tensors, in the order of the chunks for which reads were planned."""
        super().__init__()
        self._targets = targets
        self.objects: dict[str, object] = {}

    def resolve_tensor(self, read_item: ReadItem) -> torch.Tensor:
        """Return the view of a target that an item fills."""
        destination = read_item.dest_index
        assert destination.index is not None
        piece = self._targets[destination.fqn][destination.index]
        ranges = zip(read_item.dest_offsets, read_item.lengths, strict=True)
        for dim, (start, length) in enumerate(ranges):
            piece = piece.narrow(dim, start, length)
        return piece

    def load_bytes(self, read_item: ReadItem, value: io.BytesIO) -> None:
        """Deserialize an object without executing code."""
        (loaded,) = torch.load(value, map_location="cpu", weights_only=True)
        self.objects[read_item.dest_index.fqn] = loaded


def read_common(directory: Path, storage: FileSystemReader, metadata: Metadata) -> Any:
    """Read a checkpoint's unsharded state without executing code."""
    if COMMON_KEY not in metadata.state_dict_metadata:
        return torch.load(directory / COMMON_FILE, map_location="cpu", weights_only=True)
    planner = ChunkLoadPlanner({})
    plan = create_default_local_load_plan({COMMON_KEY: None}, metadata)
    storage.read_data(plan, planner).wait()
    return planner.objects[COMMON_KEY]
