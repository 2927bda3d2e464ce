"""Low-rank adapters (LoRA, arXiv:2106.09685) on the linear layers of a frozen model.

An adapter is a forward hook on its layer. It therefore works with both plain PyTorch and
Transformer Engine layers, and disabling it gives back the frozen model.

Shape legend: T tokens, I inputs and O outputs of a layer on this rank, R LoRA rank, M adapted
Hugging Face layers fused into one Megatron layer.
"""

import contextlib
import hashlib
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

import torch
from megatron.core.dist_checkpointing import ShardedTensor
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    gather_from_sequence_parallel_region,
    reduce_from_tensor_model_parallel_region,
    reduce_scatter_to_sequence_parallel_region,
)
from megatron.core.tensor_parallel.layers import (
    ColumnParallelLinear,
    RowParallelLinear,
    set_tensor_model_parallel_attributes,
)
from megatron.core.tensor_parallel.random import get_cuda_rng_tracker
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.utils import (
    make_sharded_tensor_for_checkpoint,
    make_tp_sharded_tensor_for_checkpoint,
)
from torch import Tensor
from torch.nn import ParameterDict, functional

from megadistill.config.lora import LoraConfig
from megadistill.models.architectures.model_spec import AdapterSpec, ModelSpec
from megadistill.models.architectures.shapes import lora_modules
from megadistill.models.convert.adapters import PART, AdaptedLinear, adapted_linears
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.layouts import Sharded
from megadistill.models.megatron.layers.model import stage_layers
from megadistill.models.megatron.layers.norms import normalised
from megadistill.models.megatron.world import World

EXCHANGES = {
    (False, False): copy_to_tensor_model_parallel_region,
    (False, True): gather_from_sequence_parallel_region,
    (True, False): reduce_from_tensor_model_parallel_region,
    (True, True): reduce_scatter_to_sequence_parallel_region,
}
"""The collective between A and B, by (layer is row-parallel, sequence parallelism is on)."""


def add_adapters(
    model: LanguageModule, spec: ModelSpec, lora: LoraConfig, seed: int, world: World
) -> ModelSpec:
    """Freeze `model`, add adapters that start as a no-op, and return the spec that includes them.

    The initial values are the same in every layout. Raises `ValueError` if a target layer does not
    exist.
    """
    modules = lora_modules(spec, lora)
    adapters = AdapterSpec(rank=lora.rank, scale=lora.alpha / lora.rank, modules=modules)
    spec = replace(spec, adapters=adapters)
    model.requires_grad_(False)
    for module in model.modules():
        if isinstance(module, ColumnParallelLinear | RowParallelLinear):
            module.register_forward_hook(_pass_through_rows)
    for local, layer in enumerate(stage_layers(spec, world)):
        for linear in adapted_linears(spec, layer):
            adapter = Adapters(linear.at(layer), spec, model.config, world)
            adapter.dropout = lora.dropout
            adapter.draw(seed)
            path, _, _ = linear.weight.megatron.format(i=local).rpartition(".")
            module = model.get_submodule(path)
            module.add_module(PART.strip("."), adapter)
            module.register_forward_hook(adapter)
    if world.is_first_stage and model.config.recompute_granularity is not None:
        # Activation checkpointing yields gradients only if the checkpointed input requires them.
        model.embedding.register_forward_hook(lambda *call: call[-1].requires_grad_())
    return spec


def _pass_through_rows(
    layer: torch.nn.Module, inputs: object, outputs: tuple[Tensor, Tensor | None]
) -> tuple[Tensor, Tensor | None]:
    """Return the layer's output unchanged, but make its gradient flow back with regular strides.

    A batch dimension of size one can have any stride. With an unusual stride and a frozen weight,
    PyTorch multiplies token by token, which is several times slower.
    """
    output, bias = outputs
    return output.reshape(-1, output.size(-1)).view(output.shape), bias


@contextlib.contextmanager
def without_adapters(model: LanguageModule) -> Iterator[None]:
    """Disable the model's adapters within this context."""
    adapters = [module for module in model.modules() if isinstance(module, Adapters)]
    for module in adapters:
        module.enabled = False
    try:
        yield
    finally:
        for module in adapters:
            module.enabled = True


@contextlib.contextmanager
def with_other_adapters(model: LanguageModule, weights: Mapping[str, Tensor]) -> Iterator[None]:
    """Give the model's adapters these weights, by parameter name, within this context."""
    parameters = {name: model.get_parameter(name) for name in weights}
    own = {name: parameter.data for name, parameter in parameters.items()}
    for name, parameter in parameters.items():
        parameter.data = weights[name]
    try:
        yield
    finally:
        for name, parameter in parameters.items():
            parameter.data = own[name]


def sharded_adapters(
    model: LanguageModule, groups: ProcessGroupCollection
) -> dict[str, ShardedTensor]:
    """Return the adapters as sharded tensors by name, for a checkpoint that loads in any layout."""
    return {
        f"{path}.{name}": module.sharded(name, groups)
        for path, module in model.named_modules()
        if isinstance(module, Adapters)
        for name in module.rows
    }


def _own_heads(spec: ModelSpec, tp: int) -> ModelSpec:
    """Return the spec of a layer that has only the heads of one tensor-parallel rank."""
    net = spec.delta_net and replace(
        spec.delta_net,
        num_key_heads=spec.delta_net.num_key_heads // tp,
        num_value_heads=spec.delta_net.num_value_heads // tp,
    )
    return replace(
        spec, num_heads=spec.num_heads // tp, num_kv_heads=spec.num_kv_heads // tp, delta_net=net
    )


class Adapters(torch.nn.Module):
    """The adapters of one linear layer, which add `scale * B A x` to its output.

    In a column-parallel layer, B is sharded and A is replicated. In a row-parallel layer it is the
    reverse.
    """

    def __init__(
        self, linear: AdaptedLinear, spec: ModelSpec, config: TransformerConfig, world: World
    ) -> None:
        super().__init__()
        assert spec.adapters is not None
        self.enabled = True
        self.dropout = 0.0
        self.rows = {row.megatron.partition(PART)[2]: row for row in linear.rows}
        """The conversion table's entry for each parameter name."""
        self._linear = linear
        self._spec = spec
        self._config = config
        self._rank = spec.adapters.rank
        self._scale = spec.adapters.scale
        self._group = world.groups.tp
        self._by_inputs = linear.weight.layout == Sharded(1)
        assert linear.weight.layer is not None
        self._own_heads = _own_heads(spec.of_layer(linear.weight.layer), self._group.size())
        self.A, self.B = ParameterDict(), ParameterDict()
        for name, row in self.rows.items():
            matrices = self.A if name[0] == "A" else self.B
            module = name[2:]
            value = self._shard(row, torch.zeros(row.shape(spec), dtype=config.params_dtype))
            parameter = torch.nn.Parameter(value.to(world.device))
            if isinstance(row.layout, Sharded):
                set_tensor_model_parallel_attributes(parameter, True, row.layout.dim, 1)
            else:
                # Each rank sees only part of the sequence, so Megatron must sum the gradients.
                parameter.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]
            matrices[module] = parameter

    @torch.no_grad()
    def draw(self, seed: int) -> None:
        """Initialize A uniformly in +-1 / sqrt(I), as `peft` does. B stays zero."""
        for module, parameter in self.A.items():
            row = self.rows[f"A.{module}"]
            digest = hashlib.sha256(f"{seed} {row.megatron}".encode()).digest()
            generator = torch.Generator().manual_seed(int.from_bytes(digest[:8], "big"))
            full_RI = torch.rand(row.shape(self._spec), generator=generator) * 2 - 1
            full_RI /= math.sqrt(full_RI.shape[1])
            parameter.copy_(self._shard(row, full_RI))

    def forward(
        self, layer: torch.nn.Module, inputs: tuple[Tensor], outputs: tuple[Tensor, Tensor | None]
    ) -> tuple[Tensor, Tensor | None]:
        """Add the adapters' term to the layer's output `[..., O]`, and pass its bias through."""
        if not self.enabled:
            return outputs
        output, bias = outputs
        # Flatten to 2D for the reason given in `RMSNormColumnParallelLinear.forward`.
        rows_TI = inputs[0].reshape(-1, inputs[0].size(-1))
        hidden = torch.matmul(self._read(layer, rows_TI), torch.cat([*self.A.values()]).t())
        # B needs the fully reduced values, for the same tokens as the layer's output.
        exchange = EXCHANGES[self._by_inputs, self._config.sequence_parallel]
        hidden = exchange(hidden * self._scale, group=self._group)
        delta = torch.matmul(hidden, self._up().t())
        return output + delta.view(output.shape), bias

    def _read(self, layer: torch.nn.Module, x: Tensor) -> Tensor:
        """Return the matmul's input `[T, I]`, after the layer's fused norm, if any, and dropout."""
        parameters = dict(layer.named_parameters(recurse=False))
        if "layer_norm_weight" in parameters:
            x = normalised(x, parameters["layer_norm_weight"], self._config)
        if not self.dropout or not self.training:
            return x
        # Ranks with the same input need the same dropout mask, and the others need different ones.
        input_is_sharded = self._by_inputs or self._config.sequence_parallel
        with get_cuda_rng_tracker().fork() if input_is_sharded else contextlib.nullcontext():
            return functional.dropout(x, self.dropout)

    def _up(self) -> Tensor:
        """Merge all B into one `[O, M R]` matrix, with rows in the order of the layer's outputs."""
        tp = 1 if self._by_inputs else self._group.size()
        modules = [*self.B]
        rank = self._rank
        parts = []
        for module, num_outputs in self._linear.num_outputs.items():
            if module in modules:
                before = modules.index(module) * rank
                after = (len(modules) - 1) * rank - before
                (up,) = self.rows[f"B.{module}"].layout.split(self._own_heads, self.B[module])
                parts.append(functional.pad(up, (before, after)))
            else:
                template = self.B[modules[0]]
                parts.append(template.new_zeros(num_outputs // tp, len(modules) * rank))
        return self._linear.weight.layout.merge(self._own_heads, parts)

    def sharded(self, name: str, groups: ProcessGroupCollection) -> ShardedTensor:
        """Describe a parameter as a sharded tensor, under its name in the unsharded model."""
        row = self.rows[name]
        group_args = {"tp_group": groups.tp, "dp_cp_group": groups.dp_cp}
        parameter = self.get_parameter(name)
        if isinstance(row.layout, Sharded):
            return make_tp_sharded_tensor_for_checkpoint(
                parameter, row.megatron, row.layout.dim, **group_args
            )
        return make_sharded_tensor_for_checkpoint(parameter, row.megatron, **group_args)

    def _shard(self, row: Entry, full: Tensor) -> Tensor:
        return row.layout.shard(full, self._group.size(), self._group.rank()).contiguous()
