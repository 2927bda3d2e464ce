"""Maps LoRA adapters on Megatron's linear layers to the tensors of the `peft` library.

One Megatron linear layer may fuse several Hugging Face layers, each with its own adapter. The
adapters' mapping entries are derived from those of the weights.

Shape legend: R adapter rank, I inputs and O outputs of a Hugging Face layer.
"""

import functools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import check_lora
from megadistill.models.convert import mapping
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.layer_entries import layer_entries
from megadistill.models.convert.layouts import DeltaNetRows, Replicated, Sharded

PART = ".adapters."
"""Substring that distinguishes adapter parameters from base weights in Megatron names."""
PEFT_PREFIX = "base_model.model."
BF16_STEP = 1 << 16
"""The difference between the fp32 bit patterns of two adjacent bf16 numbers."""
ROUNDED_ROWS = 1024
"""The rows that are rounded at a time, which bounds the memory of the random numbers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdaptedLinear:
    """A Megatron linear layer with adapters. Names contain `{i}` in place of the layer number."""

    weight: Entry
    num_outputs: Mapping[str, int]
    """Output size O of each fused Hugging Face layer, by the last component of its name."""
    rows: tuple[Entry, ...]
    """Entries for A `[R, I]` and B `[O, R]` of each Hugging Face layer that has an adapter."""

    def at(self, layer: int) -> AdaptedLinear:
        """Return a copy with the global layer number filled in."""
        rows = tuple(row.at(layer) for row in self.rows)
        return replace(self, weight=self.weight.at(layer), rows=rows)


@functools.cache
def adapted_linears(spec: ModelSpec, layer: int = 0) -> tuple[AdaptedLinear, ...]:
    """Return the adapted linear layers of one transformer layer, with `{i}` in their names.

    Raises `ValueError` if a LoRA target does not exist in the model.
    """
    adapters = spec.adapters
    assert adapters is not None
    check_lora(spec, adapters.modules)
    has_experts = spec.mixture is not None
    spec = spec.of_layer(layer)
    linears = []
    for weight in layer_entries(spec):
        if len(weight.dims) != 2 or (has_experts and ".mlp." in weight.megatron):
            continue  # Biases, norms and the MLPs of an MoE model have no adapters.
        modules = [name.removesuffix(".weight") for name in weight.hf]
        parts = weight.layout.split(spec, torch.empty(weight.shape(spec), device="meta"))
        rows = [
            row
            for module, part in zip(modules, parts, strict=True)
            if _leaf_name(module) in adapters.modules
            for row in _lora_entries(weight, module, part.shape, adapters.rank)
        ]
        num_outputs = {_leaf_name(m): part.shape[0] for m, part in zip(modules, parts, strict=True)}
        if rows:
            linears.append(AdaptedLinear(weight=weight, num_outputs=num_outputs, rows=tuple(rows)))
    return tuple(linears)


def _leaf_name(name: str) -> str:
    return name.rpartition(".")[2]


def _lora_entries(weight: Entry, module: str, shape: torch.Size, rank: int) -> tuple[Entry, Entry]:
    """Return the entries for A and B.

    The matrix on the weight's sharded side is sharded too, and the other is replicated.
    """
    is_row_parallel = weight.layout == Sharded(1)
    prefix = weight.megatron.removesuffix(".weight") + PART
    name = _leaf_name(module)
    num_outputs, num_inputs = shape
    by_outputs = DeltaNetRows() if name == "in_proj_qkv" else Sharded(0)
    return (
        Entry(
            megatron=f"{prefix}A.{name}",
            hf=(f"{PEFT_PREFIX}{module}.lora_A.weight",),
            layout=Sharded(1) if is_row_parallel else Replicated(),
            dims=(rank, num_inputs),
        ),
        Entry(
            megatron=f"{prefix}B.{name}",
            hf=(f"{PEFT_PREFIX}{module}.lora_B.weight",),
            layout=Replicated() if is_row_parallel else by_outputs,
            dims=(num_outputs, rank),
        ),
    )


def find_entry(spec: ModelSpec, megatron_name: str) -> Entry:
    """Look up the entry of a weight or an adapter, like `mapping.find_entry`."""
    if PART not in megatron_name:
        return mapping.find_entry(spec, megatron_name)
    _, _, layer, rest = megatron_name.split(".", 3)
    rows = (row for linear in adapted_linears(spec, int(layer)) for row in linear.rows)
    return next(row.at(int(layer)) for row in rows if row.megatron.endswith(f"}}.{rest}"))


def with_adapters(
    tensors: Iterator[tuple[str, Tensor]], adapters: Mapping[str, Tensor], scale: float
) -> Iterator[tuple[str, Tensor]]:
    """Yield the Hugging Face tensors with their adapters merged in. `adapters` uses peft names.

    A short run changes most weights by less than half a bf16 ulp, which rounding to the nearest
    value would erase. bf16 weights are therefore rounded stochastically.
    """
    for name, weight_OI in tensors:
        module = PEFT_PREFIX + name.removesuffix(".weight")
        if (down_RI := adapters.get(f"{module}.lora_A.weight")) is None:
            yield name, weight_OI
        else:
            up_OR = adapters[f"{module}.lora_B.weight"]
            merge = _merged_stochastically if weight_OI.dtype == torch.bfloat16 else merged
            yield name, merge(weight_OI.to(down_RI.device), down_RI, up_OR, scale)


def merged(weight_OI: Tensor, down_RI: Tensor, up_OR: Tensor, scale: float) -> Tensor:
    """Compute W + scale * B A in at least fp32, and round it once to the dtype of W."""
    return _unrounded_sum(weight_OI, down_RI, up_OR, scale).to(weight_OI.dtype)


def _unrounded_sum(weight_OI: Tensor, down_RI: Tensor, up_OR: Tensor, scale: float) -> Tensor:
    dtype = torch.promote_types(weight_OI.dtype, torch.float32)
    delta_OI = up_OR.to(dtype) @ down_RI.to(dtype)
    return delta_OI.mul_(scale).add_(weight_OI)


def _merged_stochastically(
    weight_OI: Tensor, down_RI: Tensor, up_OR: Tensor, scale: float
) -> Tensor:
    """Round W + scale * B A to one of the two adjacent bf16 numbers, so that its mean is exact.

    The random numbers depend only on the frozen W. They are the same in every weight sync and
    export of a run, on any device, and differ in a later run that starts from the result.
    """
    sum_OI = _unrounded_sum(weight_OI, down_RI, up_OR, scale)
    generator = torch.Generator().manual_seed(int(weight_OI[0].view(torch.int16).sum()))

    def draw(limit: int, *shape: int) -> Tensor:
        return torch.randint(limit, shape, generator=generator, dtype=torch.int32).to(sum_OI.device)

    # Each row applies a random linear hash to the columns' keys, so the host draws few numbers.
    num_outputs, num_inputs = sum_OI.shape
    keys_I = draw(BF16_STEP // 2, num_inputs)  # The hash must not overflow int32.
    factors_O1, offsets_O1 = draw(BF16_STEP, 2, num_outputs, 1)
    for start in range(0, num_outputs, ROUNDED_ROWS):
        rows = slice(start, start + ROUNDED_ROWS)
        noise_OI = (factors_O1[rows] * keys_I).add_(offsets_O1[rows]).bitwise_and_(BF16_STEP - 1)
        noise_OI.masked_fill_(sum_OI[rows].isnan(), 0)  # A carry would turn CUDA's NaN into zero.
        sum_OI[rows].view(torch.int32).add_(noise_OI).bitwise_and_(-BF16_STEP)
    return sum_OI.bfloat16()
