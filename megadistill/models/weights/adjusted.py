"""Writes adjusted copies of a model directory, in which the unchanged files are symbolic links.

The model's own directory is never written to. This module does not import torch.

Shape legend: V rows of a tensor with one row per token, H its columns.
"""

import json
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from megadistill.common.utils.atomic import atomic_directory, remove_incomplete
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.locks import held_lock
from megadistill.common.utils.model_files import GIVEN_CONFIG, read_settings
from megadistill.common.utils.text_config import TIED, resized_settings, with_text_settings
from megadistill.common.utils.training_outputs import inner_adapters
from megadistill.config import cache_dir
from megadistill.data.tokens.tokenizer_files import GENERATION_FILE, turn_end, with_stop_ids
from megadistill.models.architectures.shapes import EMBEDDING, HEAD, PER_TOKEN
from megadistill.models.architectures.standard_config import standard_config
from megadistill.models.weights.state_dicts import model_names
from megadistill.models.weights.tensor_names import nested_tower_name, read_naming
from megadistill.models.weights.weight_files import (
    BLOCK_BYTES,
    INDEX_FILE,
    NUMPY_DTYPES,
    StoredTensor,
    as_floats,
    stored_tensors,
)

SOURCE_FILE = ".source"
"""The file in a copy that holds the name of the original."""
VERSION = 1
"""Part of a copy's name. Raise it when the contents of a copy change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Adjustment:
    """The differences between a model and its copy."""

    rows: int | None = None
    """The vocabulary size. Rows are dropped at the end, or appended as the mean of all others."""
    untie: bool = False
    """Whether the LM head becomes a tensor of its own."""
    head_as_embedding: bool = False
    """Whether the LM head, which is the only stored half of a tied pair, becomes the embedding."""
    unwrap: bool = False
    """Whether the tensors' names lose the prefixes of training wrappers."""
    nests_tower: bool = False
    """Whether the tower's tensors get their `nested_tower_name`, without which vLLM fails."""
    borrowed: Mapping[str, Path] = field(default_factory=dict)
    """Files of other directories, by their name in the copy."""
    stop_id: int | None = None
    """A token to add to the generation config's EOS tokens."""
    corrects_config: bool = False
    """Whether `standard_config` is applied."""
    rewrite: Callable[[Path, Path], None] | None = None
    """A function that writes all weight files anew, given the model and the copy's directory."""


class NewTensor(Protocol):
    """A tensor that is written a block at a time."""

    @property
    def dtype(self) -> str: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    @property
    def item_bytes(self) -> int: ...
    @property
    def num_bytes(self) -> int: ...
    def blocks(self) -> Iterator[bytes]: ...


@dataclass(frozen=True, slots=True)
class Resized:
    """A stored tensor, whose number of rows may change."""

    source: StoredTensor
    shape: tuple[int, ...]

    @property
    def dtype(self) -> str:
        return self.source.dtype

    def blocks(self) -> Iterator[bytes]:
        return _blocks(self)

    @property
    def item_bytes(self) -> int:
        return self.source.num_bytes // max(1, math.prod(self.source.shape))

    @property
    def num_bytes(self) -> int:
        return self.item_bytes * math.prod(self.shape)


def adjusted_model(
    directory: Path, adjustment: Adjustment, *, name: str | None = None, parent: Path | None = None
) -> Path:
    """Return the adjusted copy, which is written to `parent` (by default the cache) on first use.

    `name` is the model's name as in a config, by which model cards refer to the copy.
    """
    if adjustment == Adjustment():
        return directory
    found = [*directory.glob("*"), *directory.glob("additional_chat_templates/*")]
    # The checks must see that these adapters are not part of the weights.
    found += [file for adapter in inner_adapters(directory) for file in adapter.glob("adapter_*")]
    files = {str(file.relative_to(directory)): file for file in sorted(found) if file.is_file()}
    files = {key: file.resolve() for key, file in (files | dict(adjustment.borrowed)).items()}
    stamps = [(key, str(f), f.stat().st_size, f.stat().st_mtime_ns) for key, f in files.items()]
    changes = [adjustment.rows, adjustment.untie, adjustment.head_as_embedding]
    changes += [] if adjustment.stop_id is None else [adjustment.stop_id]
    changes += [True] if adjustment.corrects_config else []
    changes += [-1] if adjustment.unwrap else []
    changes += [-2] if adjustment.rewrite else []
    changes += [-3] if adjustment.nests_tower else []
    digest = content_hash([VERSION, name, changes, stamps])
    copy = (parent or cache_dir() / "adjusted") / f"{Path(name or directory).name}-{digest}"
    if copy.is_dir():
        return copy
    copy.parent.mkdir(parents=True, exist_ok=True)
    # All ranks of a job get here at once.
    with held_lock(copy.with_name(f".{copy.name}.lock"), best_effort=True):
        if not copy.is_dir():
            remove_incomplete(copy.parent, copy.name)
            with atomic_directory(copy) as staging:
                _write_changes(directory, adjustment, staging)
                if adjustment.rewrite:
                    adjustment.rewrite(directory, staging)
                    files = {k: file for k, file in files.items() if not k.endswith(".safetensors")}
                if name is not None:
                    (staging / SOURCE_FILE).write_text(name, encoding="utf-8")
                for key, file in files.items():
                    if not (staging / key).exists():
                        (staging / key).parent.mkdir(exist_ok=True)
                        (staging / key).symlink_to(file)
    return copy


def stopping_at_turn_end(directory: Path, parent: Path) -> Path:
    """Return the model, or a copy in `parent` if transformers would not stop at its end of turn."""
    end = turn_end(directory)
    if end is None or with_stop_ids(directory, [end.token_id]) is None:
        return directory
    return adjusted_model(directory, Adjustment(stop_id=end.token_id), parent=parent)


def _write_changes(directory: Path, adjustment: Adjustment, target: Path) -> None:
    """Write the configs, the index and the weight files, where they differ."""
    config = read_settings(directory / "config.json")
    changes: dict[str, Any] = {TIED: False} if adjustment.untie else {}
    if adjustment.rows is not None:
        changes |= resized_settings(config, adjustment.rows)
    if changes:
        write_json(target / "config.json", with_text_settings(config, changes))
    if adjustment.corrects_config:
        _correct_config(directory, target)
    elif (directory / GIVEN_CONFIG).is_file():
        _inherit_given_config(directory / GIVEN_CONFIG, changes, target / GIVEN_CONFIG)
    if adjustment.stop_id is not None and (
        settings := with_stop_ids(directory, [adjustment.stop_id])
    ):
        write_json(target / GENERATION_FILE, settings)
    if not (changes or adjustment.head_as_embedding or adjustment.unwrap or adjustment.nests_tower):
        return
    stored = {name: copies[0] for name, copies in stored_tensors(directory).items()}
    tensors = _planned_tensors(directory, stored, adjustment)
    changed = {
        tensor.source.file
        for name, tensor in tensors.items()
        if name not in stored or tensor.shape != tensor.source.shape
    }
    for file in changed:
        write_weights(
            target / file.name, {n: t for n, t in tensors.items() if t.source.file == file}
        )
    if changed and (directory / INDEX_FILE).exists():
        files = {name: tensor.source.file.name for name, tensor in tensors.items()}
        total = sum(tensor.num_bytes for tensor in tensors.values())
        write_json(target / INDEX_FILE, {"metadata": {"total_size": total}, "weight_map": files})


def _correct_config(directory: Path, target: Path) -> None:
    """Write the standard config, and keep the given one, by which stored runs know a model."""
    file = target / "config.json"
    given = target / GIVEN_CONFIG
    given.parent.mkdir()
    if file.exists():
        file.rename(given)
    else:
        given.symlink_to(directory.absolute() / file.name)
    write_json(file, standard_config(read_settings(given)))


def _inherit_given_config(source: Path, changes: Mapping[str, Any], given: Path) -> None:
    """Give a copy of a corrected model the config that it would have without the correction."""
    given.parent.mkdir()
    if changes:
        write_json(given, with_text_settings(read_settings(source), changes))
    else:
        given.symlink_to(source.readlink() if source.is_symlink() else source.absolute())


def _planned_tensors(
    directory: Path, stored: Mapping[str, StoredTensor], adjustment: Adjustment
) -> dict[str, Resized]:
    if adjustment.unwrap:
        names = model_names(stored)
        stored = {names.get(name, name): tensor for name, tensor in stored.items()}
    if adjustment.nests_tower:
        stored = {nested_tower_name(name): tensor for name, tensor in stored.items()}
    naming = read_naming(directory, stored)
    embedding = naming.stored(EMBEDDING)
    head = naming.stored(HEAD)
    sources = dict(stored)
    if adjustment.head_as_embedding:
        sources[embedding] = sources.pop(head)
    if adjustment.untie:
        sources.setdefault(head, sources[embedding])
    tensors = {name: Resized(source, source.shape) for name, source in sources.items()}
    if adjustment.rows is not None:
        for name in sources.keys() & map(naming.stored, PER_TOKEN):
            tensors[name] = Resized(sources[name], (adjustment.rows, *sources[name].shape[1:]))
    return tensors


def write_json(file: Path, value: Mapping[str, Any]) -> None:
    """Write a config or an index as transformers does."""
    file.write_text(json.dumps(value, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def write_weights(file: Path, tensors: Mapping[str, NewTensor]) -> None:
    """Write a safetensors file. The widest dtypes come first, which keeps every tensor aligned."""
    ordered = sorted(tensors.items(), key=lambda item: -item[1].item_bytes)
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    start = 0
    for name, tensor in ordered:
        offsets = [start, start + tensor.num_bytes]
        header[name] = {
            "dtype": tensor.dtype,
            "shape": tensor.shape,
            "data_offsets": offsets,
        }
        start += tensor.num_bytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with file.open("wb") as stream:
        stream.write(len(text).to_bytes(8, "little") + text)
        for _, tensor in ordered:
            stream.writelines(tensor.blocks())


def _blocks(tensor: Resized) -> Iterator[bytes]:
    source = tensor.source
    num_kept = min(source.num_bytes, tensor.num_bytes)
    with source.file.open("rb") as stream:
        stream.seek(source.start)
        for start in range(0, num_kept, BLOCK_BYTES):
            yield stream.read(min(BLOCK_BYTES, num_kept - start))
    if num_kept < tensor.num_bytes:
        yield _mean_row(source).tobytes() * (tensor.shape[0] - source.shape[0])


def _mean_row(tensor: StoredTensor) -> npt.NDArray[Any]:
    """Average a tensor's rows, as transformers does to resize an embedding.

    In an LM head, this row's logit is the mean logit, so its probability is at most 1 / V.
    """
    dtype = NUMPY_DTYPES[tensor.dtype]
    num_rows = tensor.shape[0]
    shape = (num_rows, math.prod(tensor.shape[1:]))
    values_VH = np.memmap(tensor.file, dtype, "r", tensor.start, shape)
    total_H = np.zeros(shape[1])
    for block_VH in np.array_split(values_VH, math.ceil(tensor.num_bytes / BLOCK_BYTES)):
        total_H += as_floats(block_VH).sum(0, dtype=np.float64)
    mean_H = total_H / num_rows
    if tensor.dtype != "BF16":
        return mean_H.astype(dtype)
    return ((mean_H.astype(np.float32).view(np.uint32) + 0x8000) >> 16).astype(dtype)
