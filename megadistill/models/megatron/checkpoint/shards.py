"""Translates between Megatron's sharded state dicts and `torch.distributed.checkpoint`.

Megatron describes which rank holds each piece of a global tensor, and PyTorch writes the files.
The format is Megatron's `torch_dist`.
"""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

import torch
from megatron.core.dist_checkpointing.dict_utils import dict_list_map_outplace, merge, nested_values
from megatron.core.dist_checkpointing.mapping import (
    ShardedObject,
    ShardedStateDict,
    ShardedTensor,
    apply_factory_merges,
    is_main_replica,
)
from megatron.core.dist_checkpointing.state_dict_utils import load_preprocess
from megatron.core.dist_checkpointing.strategies.torch import TorchDistSaveShardedStrategy
from megatron.core.dist_checkpointing.utils import extract_sharded_base
from torch import Tensor
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    MetadataIndex,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import WriteItem, WriteItemType

from megadistill.models.convert.chunks import ItemData, chunk_item, read_common, serialized
from megadistill.models.convert.safe_metadata import SafeFileSystemReader
from megadistill.models.megatron.checkpoint.reading import Target, read_parts


class StagingStrategy(TorchDistSaveShardedStrategy):  # type: ignore[misc]
    """A save strategy that collects this rank's shards in host memory, to be written later."""

    def __init__(self) -> None:
        super().__init__("torch_dist", 1)
        self.items: list[WriteItem] = []
        self.data: dict[MetadataIndex, ItemData] = {}

    def save(self, sharded_state_dict: ShardedStateDict, checkpoint_dir: Path) -> None:
        """Collect the shards of which this rank holds the main replica."""
        self.stage(nested_values(sharded_state_dict))

    def stage(self, shards: Iterable[ShardedTensor | ShardedObject]) -> None:
        """Collect shards like `save`, without Megatron's exchange of all ranks' metadata."""
        for shard in shards:
            if not is_main_replica(shard.replica_id):
                continue
            if isinstance(shard, ShardedObject):
                item = WriteItem(MetadataIndex(shard.unique_key), WriteItemType.BYTE_IO)
                self.data[item.index] = serialized(shard.data)
            else:
                item = chunk_item(shard.key, _chunk(shard), shard.global_shape, shard.data.dtype)
                self.data[item.index] = _on_host(_chunk_view(shard))
            self.items.append(item)


class CheckpointReader:
    """A reader of this rank's part of a checkpoint.

    Megatron's own loader cannot read every checkpoint: 0.16 needs `common.pt`, and 0.21 rejects
    classes that older Megatron-Core and some versions of Python pickled into the metadata.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._storage = SafeFileSystemReader(directory)
        self._metadata = self._storage.read_metadata()
        self._storage.set_up_storage_reader(self._metadata, is_coordinator=False)

    def read_state(self, template: ShardedStateDict) -> dict[str, Any]:
        """Fill the template's sharded tensors, and return them with the unsharded state."""
        expanded, kept, factories = load_preprocess(template)
        sharded, _ = extract_sharded_base(expanded)
        self.fill(nested_values(sharded))
        state = read_common(self._directory, self._storage, self._metadata)
        merge(state, kept)
        merge(state, dict_list_map_outplace(lambda shard: shard.data.detach(), sharded))
        return cast(dict[str, Any], apply_factory_merges(state, factories))

    def fill(self, shards: Iterable[ShardedTensor]) -> None:
        """Read the shards in place. Raises `ValueError` if the checkpoint is of another model."""
        targets: dict[str, list[Target]] = defaultdict(list)
        for shard in shards:
            self._check(shard)
            if shard.allow_shape_mismatch:  # This layout may pad the vocabulary more.
                _chunk_view(shard).zero_()
            targets[shard.key].append((shard.global_offset, _chunk_view(shard)))
        read_parts(self._directory, self._metadata, targets)

    def check(self, template: ShardedStateDict) -> None:
        """Raise `ValueError` unless the checkpoint has the template's tensors in their shapes."""
        expanded, *_ = load_preprocess(template)
        for shard in nested_values(expanded):
            self._check(shard)

    def _check(self, shard: ShardedTensor) -> None:
        stored = self._metadata.state_dict_metadata.get(shard.key)
        advice = "Was it trained with another model or other LoRA settings?"
        if not isinstance(stored, TensorStorageMetadata):
            raise ValueError(
                f"{self._directory}: the checkpoint has no tensor {shard.key}. {advice}"
            )
        if stored.size != shard.global_shape and not shard.allow_shape_mismatch:
            raise ValueError(
                f"{self._directory}: {shard.key} has shape {tuple(stored.size)} in the checkpoint, "
                f"expected {shard.global_shape}. {advice}"
            )


def _chunk(shard: ShardedTensor) -> ChunkStorageMetadata:
    return ChunkStorageMetadata(torch.Size(shard.global_offset), _chunk_view(shard).shape)


def _chunk_view(shard: ShardedTensor) -> Tensor:
    """View a shard's data with the leading axes along which layers and experts are stacked."""
    data: Tensor = shard.data.detach()
    return data.view((1,) * shard.prepend_axis_num + data.shape)


def _on_host(tensor: Tensor) -> Tensor:
    """Return the tensor in host memory, with a storage that holds nothing else.

    The forked writer cannot use CUDA, and `torch.save` writes the whole storage of a view.
    """
    tensor = tensor.cpu()
    return tensor if tensor.untyped_storage().nbytes() == tensor.nbytes else tensor.clone()
