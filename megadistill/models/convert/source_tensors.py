"""Reads the Hugging Face tensors of a checkpoint, or of a LoRA run's adapters and frozen model."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor

from megadistill.common.utils.model_files import ADAPTER_WEIGHTS
from megadistill.config.lora import LoraConfig
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import AdapterSpec, ModelSpec
from megadistill.models.architectures.shapes import ROUTER_BIAS, lora_modules
from megadistill.models.convert.adapters import PEFT_PREFIX, adapted_linears, with_adapters
from megadistill.models.convert.checkpoint import CheckpointReader
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.mapping import entries, merged
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.weights.tensor_names import plain_name


@dataclass(frozen=True, slots=True, kw_only=True)
class Tensors:
    """A text model's tensors by plain name, which are read as they are consumed."""

    items: Iterator[tuple[str, Tensor]]
    num_bytes: int


def checkpoint_tensors(reader: CheckpointReader, spec: ModelSpec) -> Tensors:
    """Read a checkpoint of all weights. Raises `ValueError` if it does not match `spec`."""
    total = sum(num_bytes(spec, entry, reader.dtype(entry.megatron)) for entry in entries(spec))
    reader.check_only(entry.megatron for entry in entries(spec))
    items = (item for entry in entries(spec) for item in _split(reader, spec, entry).items())
    return Tensors(items=items, num_bytes=total)


def model_tensors(directory: Path, dtype: torch.dtype | None = None) -> Tensors:
    """Read the tensors that a trainer loads from a model, in `dtype` or as they are stored."""
    reader = TextModelReader(directory)
    spec = read_spec(directory)

    def items() -> Iterator[tuple[str, Tensor]]:
        for entry in entries(spec):
            full = merged(spec, entry, reader)
            yield from entry.split(spec, full.to(dtype_of(entry) or full.dtype)).items()

    def dtype_of(entry: Entry) -> torch.dtype | None:
        return torch.float32 if dtype and entry.hf[0].endswith(ROUTER_BIAS) else dtype

    sizes = (num_bytes(spec, e, dtype_of(e) or reader.dtype(e.hf[0])) for e in entries(spec))
    return Tensors(items=items(), num_bytes=sum(sizes))


def checkpoint_adapters(
    reader: CheckpointReader, spec: ModelSpec, lora: LoraConfig
) -> dict[str, Tensor]:
    """Read a checkpoint's adapters by their peft names."""
    modules = lora_modules(spec, lora)
    adapters = AdapterSpec(rank=lora.rank, scale=lora.alpha / lora.rank, modules=modules)
    spec = replace(spec, adapters=adapters)
    rows = [
        row
        for layer in range(spec.num_layers)
        for linear in adapted_linears(spec, layer)
        for row in linear.at(layer).rows
    ]
    reader.check_only(row.megatron for row in rows)
    return {name: tensor for row in rows for name, tensor in _split(reader, spec, row).items()}


def exported_adapters(directory: Path) -> dict[str, Tensor]:
    """Read the adapters that a run exported, under the names that `checkpoint_adapters` gives."""
    stored = load_file(directory / ADAPTER_WEIGHTS)
    return {PEFT_PREFIX + plain_name(n.removeprefix(PEFT_PREFIX)): t for n, t in stored.items()}


def merged_tensors(base: Path, adapters: Mapping[str, Tensor], lora: LoraConfig) -> Tensors:
    """Merge adapters as the trainer does, which holds the frozen weights in the adapters' dtype."""
    reader = TextModelReader(base)
    for name, adapter in adapters.items():
        module, _, matrix = name.removeprefix(PEFT_PREFIX).rpartition(".lora_")
        axis = 1 if matrix == "A.weight" else 0
        weight = f"{module}.weight"
        if weight not in reader or reader.shape(weight)[axis] != adapter.shape[axis]:
            raise ValueError(
                f"{base}: the run's adapter for {module} does not fit this model. Pass the model "
                "that the run started from with --model."
            )
    frozen = model_tensors(base, next(iter(adapters.values())).dtype)
    return replace(frozen, items=with_adapters(frozen.items, adapters, lora.alpha / lora.rank))


def num_bytes(spec: ModelSpec, entry: Entry, dtype: torch.dtype) -> int:
    """Compute the size of an entry's tensor."""
    return torch.Size(entry.shape(spec)).numel() * dtype.itemsize


def _split(reader: CheckpointReader, spec: ModelSpec, entry: Entry) -> Mapping[str, Tensor]:
    """Read an entry's tensors. Its shape must match the spec, apart from vocabulary padding."""
    full = reader.read(entry.megatron)
    expected = entry.shape(spec)
    actual = tuple(full.shape)
    padded = entry.dims[0] == "V" and actual[0] >= expected[0] and actual[1:] == expected[1:]
    if actual != expected and not padded:
        raise ValueError(
            f"{reader.directory}: {entry.megatron}: found shape {actual}, expected {expected} from "
            "config.json. Pass the model that was trained with --model."
        )
    return entry.split(spec, full)
