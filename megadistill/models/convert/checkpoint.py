"""Reads and writes Megatron's `torch_dist` checkpoints one tensor at a time, without Megatron.

The format is that of `torch.distributed.checkpoint`, with Megatron-Core's keys. Each parameter is
one global tensor. Layer parameters are stacked to `[num_layers, ...]` under a key without the layer
number, and expert parameters to `[num_layers, num_experts, ...]`. Megatron-Core can load the result
at any tensor-, pipeline- and expert-parallel size. The vocabulary is stored unpadded, because its
loader adds the padding. Layers that differ in shape are not stacked, and keep their numbers.
"""

import io
import json
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from operator import ge
from pathlib import Path
from pickle import UnpicklingError
from string import digits
from typing import Any
from zipfile import BadZipFile

import torch
from torch.distributed.checkpoint.default_planner import create_default_global_save_plan
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    MetadataIndex,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import (
    BytesIOWriteData,
    LoadPlan,
    SavePlan,
    WriteItem,
    WriteItemType,
)
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

from megadistill.models.architectures.mixtures import expert_number
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.adapters import PART
from megadistill.models.convert.chunks import (
    COMMON_FILE,
    COMMON_KEY,
    ChunkLoadPlanner,
    ItemData,
    LazySavePlanner,
    chunk_item,
    serialized,
)
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.hf_files import SafetensorsReader
from megadistill.models.convert.mapping import entries, merged
from megadistill.models.convert.safe_metadata import (
    PortableFileSystemWriter,
    SafeFileSystemReader,
    read_plain_values,
)
from megadistill.models.convert.text_model import TextModelReader

_CONFIG = {
    "sharded_backend": "torch_dist",
    "sharded_backend_version": 1,
    "common_backend": "torch",
    "common_backend_version": 1,
}
"""Contents of `metadata.json`, by which Megatron-Core recognizes the format."""
_LAYERS = "decoder.layers."
_EXPERTS = "mlp.experts."
_STATEFUL = (
    "self_attention.linear_qkv",
    "self_attention.linear_proj",
    "self_attention.core_attention",
)
_STATEFUL_RECURRENT = ("self_attention.in_proj", "self_attention.out_proj")
_STATEFUL_MLP = ("mlp.linear_fc1", "mlp.linear_fc2")
_STATEFUL_QK_NORM = ("self_attention.q_layernorm", "self_attention.k_layernorm")
_STATEFUL_SHARED = ("mlp.shared_experts.linear_fc1", "mlp.shared_experts.linear_fc2")
_STATEFUL_EXPERT = ("mlp.experts.experts.linear_fc1", "mlp.experts.experts.linear_fc2")
"""Layer modules that may request an FP8 state on load. An empty state is stored as `None`."""
_TRAINING_STATE = ("optimizer", "rng_state", "rerun_state", "_extra_state")
"""Substrings of the keys that hold no parameters."""
_EMPTY_STATE_BYTES = 2048
"""Upper bound on the size of a pickled `[None]`. Only used to size the save plan."""


def write_checkpoint(
    directory: Path,
    spec: ModelSpec,
    reader: SafetensorsReader | TextModelReader,
    *,
    max_file_bytes: float = 5e9,
    advance: Callable[[int], None] = lambda num_bytes: None,
) -> None:
    """Write the model that `reader` reads into `directory`, holding one tensor at a time.

    `advance` is called with the size in bytes of each tensor. Raises `ValueError` if a tensor has
    the wrong shape.
    """
    sources: dict[MetadataIndex, Entry] = {}
    items: list[WriteItem] = []
    dtypes = _stored_dtypes(spec, reader)
    for entry in entries(spec):
        item = _tensor_item(
            spec, entry, dtypes[_stacked_key(entry.megatron, by_layer=not spec.layers)[0]]
        )
        sources[item.index] = entry
        items.append(item)

    def resolve(item: WriteItem) -> ItemData:
        if item.tensor_data is None:
            return serialized(None)
        full = merged(spec, sources[item.index], reader).to(item.tensor_data.properties.dtype)
        advance(full.nbytes)
        return full.reshape(item.tensor_data.chunk.sizes)

    plans = [
        SavePlan(group)
        for group in _split_into_files([*items, *_fp8_state_items(spec)], max_file_bytes)
    ]
    plans, metadata = create_default_global_save_plan(plans)
    writer = PortableFileSystemWriter(directory, overwrite=False)
    writer.set_up_storage_writer(is_coordinator=True)
    planner = LazySavePlanner(resolve)
    results = [
        writer.write_data(plan, planner).wait() for plan in writer.prepare_global_plan(plans)
    ]
    writer.finish(metadata, results)
    # This tells loaders how the keys were built.
    content = {"singleton_local_shards": False, "non_homogeneous_layers": bool(spec.layers)}
    torch.save({"content_metadata": content}, directory / COMMON_FILE)
    (directory / "metadata.json").write_text(json.dumps(_CONFIG), encoding="utf-8")


def _stored_dtypes(
    spec: ModelSpec, reader: SafetensorsReader | TextModelReader
) -> dict[str, torch.dtype]:
    """Return a dtype for each checkpoint key that is wide enough for all tensors stacked in it."""
    dtypes: dict[str, torch.dtype] = {}
    for entry in entries(spec):
        key, _ = _stacked_key(entry.megatron, by_layer=not spec.layers)
        for dtype in map(reader.dtype, entry.hf):
            current = dtypes.get(key, dtype)
            dtypes[key] = current if current == dtype else torch.promote_types(current, dtype)
    return dtypes


class CheckpointReader:
    """Reads full tensors from a distributed checkpoint by Megatron name, one at a time."""

    def __init__(self, directory: str | Path) -> None:
        """Open a checkpoint. Raises `ValueError` if `directory` is not a distributed checkpoint."""
        self.directory = Path(directory)
        if not (self.directory / ".metadata").exists():
            raise ValueError(f"{directory}: found no .metadata file, expected a checkpoint")
        self._storage = SafeFileSystemReader(self.directory)
        with self._reporting_corruption():
            self._metadata = self._storage.read_metadata()
        self._storage.set_up_storage_reader(self._metadata, is_coordinator=True)
        self._tensors = {
            key: tensor
            for key, tensor in self._metadata.state_dict_metadata.items()
            if isinstance(tensor, TensorStorageMetadata)
        }

    @property
    def names(self) -> tuple[str, ...]:
        """The keys of the stored tensors."""
        return tuple(self._tensors)

    @property
    def has_adapters(self) -> bool:
        """Whether the checkpoint holds LoRA adapters instead of all weights."""
        return any(PART in name for name in self._tensors)

    def common_state(self) -> dict[str, Any]:
        """Return the plain values of the unsharded state. Its objects become dictionaries."""
        state: dict[str, Any] = {}
        with self._reporting_corruption():
            if place := self._metadata.storage_data.get(MetadataIndex(COMMON_KEY)):
                with (self.directory / place.relative_path).open("rb") as stream:
                    stream.seek(place.offset)
                    (state,) = read_plain_values(io.BytesIO(stream.read(place.length)))
            elif (file := self.directory / COMMON_FILE).exists():
                with file.open("rb") as stream:
                    state = read_plain_values(stream)
        return state

    def run_state(self) -> dict[str, Any]:
        """Return the `RunState` in a checkpoint that a run wrote, as JSON values."""
        state: dict[str, Any] = json.loads(self.common_state().get("extra", "{}"))
        return state

    def dtype(self, name: str) -> torch.dtype:
        """Return the dtype of a parameter, named as in `read`."""
        return self._locate(name)[1].properties.dtype

    def read(self, name: str) -> torch.Tensor:
        """Read the full tensor of a parameter, named with its global layer number.

        It may be stored stacked or on its own. Raises `ValueError` if it is missing or incomplete.
        """
        key, stored, stack_index = self._locate(name)
        shape = stored.size[len(stack_index) :]
        sizes = torch.Size([*[1] * len(stack_index), *shape])
        offsets = torch.Size([*stack_index, *[0] * len(shape)])
        target = torch.empty(sizes, dtype=stored.properties.dtype)
        region = ChunkStorageMetadata(offsets=offsets, sizes=sizes)
        items = create_read_items_for_chunk_list(key, stored, [region])
        num_stored = sum(item.lengths.numel() for item in items)
        if num_stored != target.numel():
            raise ValueError(
                f"{self.directory}: {name}: found {num_stored} elements, expected {target.numel()}"
            )
        with self._reporting_corruption():
            self._storage.read_data(LoadPlan(items), ChunkLoadPlanner({key: [target]})).wait()
        return target.view(shape)

    def check_only(self, names: Iterable[str]) -> None:
        """Raise `ValueError` if the checkpoint has parameters besides `names`, as in `read`."""
        places = [self._locate(name) for name in names]
        counts = Counter(key for key, _, _ in places)
        stacks = {key: tuple(stored.size[: len(index)]) for key, stored, index in places}
        unread = [
            f"{key} ({counts[key]} used of {stacks[key]})" if counts[key] else key
            for key in sorted(self._tensors)
            if counts[key] < math.prod(stacks.get(key, ()))
            and not any(part in key for part in _TRAINING_STATE)
        ]
        if unread:
            raise ValueError(
                f"{self.directory}: {len(unread)} tensors have parameters that config.json does "
                f"not describe: {unread[:3]}. Pass the model that was trained with --model."
            )

    @contextmanager
    def _reporting_corruption(self) -> Iterator[None]:
        """Convert torch's and pickle's errors for truncated files to a `ValueError`."""
        try:
            yield
        except (RuntimeError, EOFError, UnpicklingError, BadZipFile) as error:
            raise ValueError(
                f"{self.directory}: the checkpoint is damaged ({error}). Copy it again."
            ) from error

    def _locate(self, name: str) -> tuple[str, TensorStorageMetadata, tuple[int, ...]]:
        """Return a parameter's key, metadata and index in the stack, which is () if unstacked."""
        if name in self._tensors:
            return name, self._tensors[name], ()
        key, stack_index = _stacked_key(name, by_layer=False)
        if key not in self._tensors:
            key, stack_index = _stacked_key(name, by_layer=True)
        stored = self._tensors.get(key)
        if (
            stored is None
            or not stack_index
            or any(map(ge, stack_index, stored.size, strict=False))
        ):
            raise ValueError(
                f"{self.directory}: no parameter {name} among the checkpoint's "
                f"{len(self._tensors)} tensors. Pass the model that was trained with --model."
            )
        return key, stored, stack_index


def _stacked_key(name: str, *, by_layer: bool) -> tuple[str, tuple[int, ...]]:
    """Return the key of the stacked tensor that holds a parameter, and its layer/expert index."""
    if not name.startswith(_LAYERS):
        return name, ()
    number, rest = name.removeprefix(_LAYERS).split(".", 1)
    prefix, index = (_LAYERS, (int(number),)) if by_layer else (f"{_LAYERS}{number}.", ())
    if not rest.startswith(_EXPERTS):
        return prefix + rest, index
    parameter = rest.removeprefix(_EXPERTS).rstrip(digits)
    return f"{prefix}{_EXPERTS}experts.{parameter}", (*index, expert_number(name))


def _tensor_item(spec: ModelSpec, entry: Entry, dtype: torch.dtype) -> WriteItem:
    """Build the write item for one parameter, as a slice of a stack or as its own tensor."""
    key, stack_index = _stacked_key(entry.megatron, by_layer=not spec.layers)
    shape = entry.shape(spec)
    stack = _stack_shape(spec)[: len(stack_index)]
    sizes = (*[1] * len(stack_index), *shape)
    offsets = (*stack_index, *[0] * len(shape))
    chunk = ChunkStorageMetadata(offsets=torch.Size(offsets), sizes=torch.Size(sizes))
    return chunk_item(key, chunk, (*stack, *shape), dtype)


def _stack_shape(spec: ModelSpec) -> tuple[int, ...]:
    """Return the leading dimensions of stacked parameters: layers and, for MoE, experts."""
    layers = () if spec.layers else (spec.num_layers,)
    return (*layers, spec.mixture.num_experts) if spec.mixture else layers


def _fp8_state_items(spec: ModelSpec) -> Iterator[WriteItem]:
    """Yield empty FP8 states, under the keys that Megatron-Core uses for per-module objects."""
    for layer, own in enumerate(spec.layer_specs):
        prefix = f"{_LAYERS}{layer}." if spec.layers else _LAYERS
        index, stack = ((), ()) if spec.layers else ((layer,), (spec.num_layers,))
        for module in _stateful_modules(own):
            yield _state_item(prefix + module, index or (0,), stack or (1,))
        experts = range(own.mixture.num_experts if own.mixture else 0)
        for expert, module in product(experts, _STATEFUL_EXPERT):
            yield _state_item(prefix + module, (*index, expert), _stack_shape(spec))
    yield _state_item("decoder.final_layernorm", (0,), (1,))


def _stateful_modules(own: ModelSpec) -> Iterator[str]:
    """Yield the modules of one layer that may request an FP8 state, apart from its experts."""
    if own.latent:
        queries = ("q_down", "q_up") if own.latent.query_rank else ("q",)
        yield from (f"self_attention.linear_{n}_proj" for n in (*queries, "kv_down", "kv_up"))
        yield from ("input_layernorm", *_STATEFUL[1:])
    elif own.attends:
        yield from (*_STATEFUL, *(_STATEFUL_QK_NORM if own.qk_norm else ()))
    elif own.mixer != "none":
        yield from _STATEFUL_RECURRENT
    if own.mixture:
        yield "pre_mlp_layernorm"
    if own.ffn_size:
        yield from _STATEFUL_SHARED if own.mixture else _STATEFUL_MLP


def _state_item(module: str, stack_index: tuple[int, ...], stack: tuple[int, ...]) -> WriteItem:
    offset, shape = (".".join(map(str, numbers)) for numbers in (stack_index, stack))
    return WriteItem(
        index=MetadataIndex(f"{module}._extra_state/shard_{offset}_{shape}"),
        type=WriteItemType.BYTE_IO,
        bytes_io_data=BytesIOWriteData(nbytes=_EMPTY_STATE_BYTES),
    )


def _split_into_files(items: Sequence[WriteItem], max_bytes: float) -> list[list[WriteItem]]:
    """Group the items, in order, into files of at most `max_bytes`, or of one larger tensor."""
    files: list[list[WriteItem]] = [[]]
    filled = 0
    for item in items:
        num_bytes = _num_bytes(item)
        if files[-1] and filled + num_bytes > max_bytes:
            files.append([])
            filled = 0
        files[-1].append(item)
        filled += num_bytes
    return files


def _num_bytes(item: WriteItem) -> int:
    if item.tensor_data is None:
        return _EMPTY_STATE_BYTES
    return item.tensor_data.chunk.sizes.numel() * item.tensor_data.properties.dtype.itemsize
