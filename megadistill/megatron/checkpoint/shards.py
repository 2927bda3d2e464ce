"""Translates between Megatron's sharded state dicts and `torch.distributed.checkpoint`.

Megatron describes which rank holds each piece of a global tensor, and PyTorch reads and writes the
files. The format is Megatron's `torch_dist`.
"""

from collections import defaultdict
from collections.abc import Sequence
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
from torch.distributed.checkpoint.default_planner import create_default_local_load_plan
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import LoadPlan, ReadItem, WriteItem, WriteItemType
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

from megadistill.convert.chunks import ChunkLoadPlanner, ItemData, chunk_item, serialized
from megadistill.convert.safe_metadata import SafeFileSystemReader

COMMON_FILE = "common.pt"
"""The file of the unsharded state in checkpoints of Megatron-Core 0.16."""
COMMON_KEY = "common_state/shard_0_1"
"""The key of the unsharded state in checkpoints of Megatron-Core 0.19 and later."""


class StagingStrategy(TorchDistSaveShardedStrategy):  # type: ignore[misc]
    """A save strategy that collects this rank's shards in host memory, to be written later."""

    def __init__(self) -> None:
        super().__init__("torch_dist", 1)
        self.items: list[WriteItem] = []
        self.data: dict[MetadataIndex, ItemData] = {}

    def save(self, sharded_state_dict: ShardedStateDict, checkpoint_dir: Path) -> None:
        """Collect the shards of which this rank holds the main replica."""
        for shard in nested_values(sharded_state_dict):
            if not is_main_replica(shard.replica_id):
                continue
            if isinstance(shard, ShardedObject):
                item = WriteItem(MetadataIndex(shard.unique_key), WriteItemType.BYTE_IO)
                self.data[item.index] = serialized(shard.data)
            else:
                item = chunk_item(shard.key, _chunk(shard), shard.global_shape, shard.data.dtype)
                self.data[item.index] = _on_host(_chunk_view(shard))
            self.items.append(item)


def read_state(template: ShardedStateDict, directory: Path) -> dict[str, Any]:
    """Fill the template's sharded tensors in place, and return them with the unsharded state.

    Megatron's own loader cannot read every checkpoint: 0.16 needs `COMMON_FILE`, and 0.21 rejects
    classes that earlier releases and some versions of Python pickled into the metadata.
    """
    reader = SafeFileSystemReader(directory)
    metadata = reader.read_metadata()
    reader.set_up_storage_reader(metadata, is_coordinator=False)

    expanded, kept, factories = load_preprocess(template)
    sharded, _ = extract_sharded_base(expanded)
    by_key: dict[str, list[ShardedTensor]] = defaultdict(list)
    for shard in nested_values(sharded):
        by_key[shard.key].append(shard)
    items = [item for shards in by_key.values() for item in _reads(shards, metadata, directory)]
    for shard in nested_values(sharded):
        if shard.allow_shape_mismatch:  # This layout may pad the vocabulary more.
            _chunk_view(shard).zero_()
    targets = {key: [_chunk_view(shard) for shard in shards] for key, shards in by_key.items()}
    reader.read_data(LoadPlan(items), ChunkLoadPlanner(targets)).wait()

    state = _read_common(reader, metadata)
    merge(state, kept)
    merge(state, dict_list_map_outplace(lambda shard: shard.data.detach(), sharded))
    return cast(dict[str, Any], apply_factory_merges(state, factories))


def _reads(shards: Sequence[ShardedTensor], metadata: Metadata, directory: Path) -> list[ReadItem]:
    """Plan the reads for this rank's shards of one global tensor."""
    first = shards[0]
    stored = metadata.state_dict_metadata.get(first.key)
    advice = "Was it trained with another model or other LoRA settings?"
    if not isinstance(stored, TensorStorageMetadata):
        raise ValueError(f"{directory}: the checkpoint has no tensor {first.key}. {advice}")
    if stored.size != first.global_shape and not first.allow_shape_mismatch:
        raise ValueError(
            f"{directory}: {first.key} has shape {tuple(stored.size)} in the checkpoint, "
            f"expected {first.global_shape}. {advice}"
        )
    return create_read_items_for_chunk_list(first.key, stored, [_chunk(one) for one in shards])


def _read_common(reader: FileSystemReader, metadata: Metadata) -> object:
    if COMMON_KEY not in metadata.state_dict_metadata:
        return torch.load(Path(reader.path) / COMMON_FILE, map_location="cpu", weights_only=True)
    planner = ChunkLoadPlanner({})
    reader.read_data(create_default_local_load_plan({COMMON_KEY: None}, metadata), planner).wait()
    return planner.objects[COMMON_KEY]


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
