"""Low-rank adapters (LoRA, arXiv:2106.09685) on the linear layers of a frozen model.

An adapter hangs on its layer as a forward hook: plain and Transformer Engine's layers are the same to it, and
without it the model is the frozen one. Shape legend: T tokens, I inputs and O outputs of a layer on this rank,
R rank, M adapted layers of Hugging Face's in one of ours.
"""

import contextlib
import hashlib
import math
from collections.abc import Iterator
from dataclasses import replace

import torch
from megatron.core.dist_checkpointing import ShardedTensor
from megatron.core.models.gpt import GPTModel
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
from megadistill.convert.adapters import PART, AdaptedLinear, adapted_linears
from megadistill.convert.families import AdapterSpec, ModelSpec
from megadistill.convert.layouts import Sharded
from megadistill.convert.mapping import Entry
from megadistill.megatron.layers.model import stage_layers
from megadistill.megatron.layers.norms import normalised
from megadistill.megatron.world import World

EXCHANGES = {
    (False, False): copy_to_tensor_model_parallel_region,
    (False, True): gather_from_sequence_parallel_region,
    (True, False): reduce_from_tensor_model_parallel_region,
    (True, True): reduce_scatter_to_sequence_parallel_region,
}
"""Whether a layer is sharded along its inputs, and with sequence parallelism -> what lies between A and B."""


def add_adapters(
    model: GPTModel, spec: ModelSpec, lora: LoraConfig, seed: int, world: World
) -> ModelSpec:
    """Freeze `model` and give it adapters, which begin as no change; returns its shape with them.

    Their first values are the same in every layout. Raises `ValueError` for layers that are not there.
    """
    adapters = AdapterSpec(rank=lora.rank, scale=lora.alpha / lora.rank, modules=lora.modules)
    spec = replace(spec, adapters=adapters)
    model.requires_grad_(False)
    for module in model.modules():
        if isinstance(module, ColumnParallelLinear | RowParallelLinear):
            module.register_forward_hook(_pass_through_rows)
    for local, layer in enumerate(stage_layers(spec, world)):
        for linear in adapted_linears(spec):
            added = Adapters(linear.at(layer), spec, model.config, world)
            added.dropout = lora.dropout
            added.draw(seed)
            place, _, _ = linear.weight.megatron.format(i=local).rpartition(".")
            module = model.get_submodule(place)
            module.add_module(PART.strip("."), added)
            module.register_forward_hook(added)
    if world.is_first_stage and model.config.recompute_granularity is not None:
        # What is recomputed has gradients only where its input wants one.
        model.embedding.register_forward_hook(lambda *call: call[-1].requires_grad_())
    return spec


def _pass_through_rows(
    layer: torch.nn.Module, inputs: object, outputs: tuple[Tensor, Tensor | None]
) -> tuple[Tensor, Tensor | None]:
    """A layer's output as it is, whose gradient then comes back in plain rows.

    With a batch dimension of one a gradient may have any stride there, and with an unusual one torch
    multiplies it token by token where the weight is frozen, several times slower.
    """
    output, bias = outputs
    return output.reshape(-1, output.size(-1)).view(output.shape), bias


@contextlib.contextmanager
def without_adapters(model: GPTModel) -> Iterator[None]:
    """Within it the model is the frozen one."""
    own = [module for module in model.modules() if isinstance(module, Adapters)]
    for module in own:
        module.enabled = False
    try:
        yield
    finally:
        for module in own:
            module.enabled = True


def sharded_adapters(model: GPTModel, groups: ProcessGroupCollection) -> dict[str, ShardedTensor]:
    """The adapters by their names in `model`, for a checkpoint that loads in any layout."""
    return {
        f"{place}.{name}": module.sharded(name, groups)
        for place, module in model.named_modules()
        if isinstance(module, Adapters)
        for name in module.rows
    }


class Adapters(torch.nn.Module):
    """The adapters of one linear layer, which add scale x B A x to what it returns.

    Where its weight is sharded along the outputs, B is, too, and A is on every rank; else the reverse.
    """

    def __init__(
        self, linear: AdaptedLinear, spec: ModelSpec, config: TransformerConfig, world: World
    ) -> None:
        super().__init__()
        assert spec.adapters is not None
        self.enabled = True
        self.dropout = 0.0
        self.rows = {row.megatron.partition(PART)[2]: row for row in linear.rows}
        """By the names of the parameters."""
        self._linear, self._spec, self._config = linear, spec, config
        self._rank, self._scale = spec.adapters.rank, spec.adapters.scale
        self._group = world.groups.tp
        self._by_inputs = linear.weight.layout == Sharded(1)
        tp = self._group.size()
        self._own_heads = replace(
            spec, num_heads=spec.num_heads // tp, num_kv_heads=spec.num_kv_heads // tp
        )
        self.A, self.B = ParameterDict(), ParameterDict()
        for name, row in self.rows.items():
            matrices, module = (self.A if name[0] == "A" else self.B), name[2:]
            value = self._shard(row, torch.zeros(row.shape(spec), dtype=config.params_dtype))
            parameter = torch.nn.Parameter(value.to(world.device))
            if isinstance(row.layout, Sharded):
                set_tensor_model_parallel_attributes(parameter, True, row.layout.dim, 1)
            else:
                # Each rank then has the gradient of its part of the sequence.
                parameter.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]
            matrices[module] = parameter

    @torch.no_grad()
    def draw(self, seed: int) -> None:
        """Random A as `peft` begins, uniform within 1 / sqrt(I); B stays zero."""
        for module, parameter in self.A.items():
            row = self.rows[f"A.{module}"]
            digest = hashlib.sha256(f"{seed} {row.megatron}".encode()).digest()
            generator = torch.Generator().manual_seed(int.from_bytes(digest[:8], "big"))
            whole_RI = torch.rand(row.shape(self._spec), generator=generator) * 2 - 1
            whole_RI /= math.sqrt(whole_RI.shape[1])
            parameter.copy_(self._shard(row, whole_RI))

    def forward(
        self, layer: torch.nn.Module, inputs: tuple[Tensor], outputs: tuple[Tensor, Tensor | None]
    ) -> tuple[Tensor, Tensor | None]:
        """As a hook: the layer's output `[..., O]` with the change, and its bias, if not added yet."""
        if not self.enabled:
            return outputs
        output, bias = outputs
        # Plain rows, for the reason given in RMSNormColumnParallelLinear.
        rows_TI = inputs[0].reshape(-1, inputs[0].size(-1))
        hidden = torch.matmul(self._read(layer, rows_TI), torch.cat([*self.A.values()]).t())
        # As B wants it: whole, and of the tokens that the output has.
        exchange = EXCHANGES[self._by_inputs, self._config.sequence_parallel]
        hidden = exchange(hidden * self._scale, group=self._group)
        change = torch.matmul(hidden, self._up().t())
        return output + change.view(output.shape), bias

    def _read(self, layer: torch.nn.Module, x: Tensor) -> Tensor:
        """What the layer multiplies its weight with, `[T, I]`: normed, where it owns the norm."""
        own = dict(layer.named_parameters(recurse=False))
        if "layer_norm_weight" in own:
            x = normalised(x, own["layer_norm_weight"], self._config)
        if not self.dropout or not self.training:
            return x
        # Ranks with the same input must drop the same of it, others not.
        is_own = self._by_inputs or self._config.sequence_parallel
        with get_cuda_rng_tracker().fork() if is_own else contextlib.nullcontext():
            return functional.dropout(x, self.dropout)

    def _up(self) -> Tensor:
        """All B as one matrix `[O, M R]` whose rows are in the order of the layer's outputs."""
        tp = 1 if self._by_inputs else self._group.size()
        modules, rank = [*self.B], self._rank
        parts = []
        for module, num_outputs in self._linear.num_outputs.items():
            if module in modules:
                before = modules.index(module) * rank
                after = (len(modules) - 1) * rank - before
                parts.append(functional.pad(self.B[module], (before, after)))
            else:
                some = self.B[modules[0]]
                parts.append(some.new_zeros(num_outputs // tp, len(modules) * rank))
        return self._linear.weight.layout.merge(self._own_heads, parts)

    def sharded(self, name: str, groups: ProcessGroupCollection) -> ShardedTensor:
        """A parameter as a checkpoint holds it, by its name in the whole model."""
        row, places = self.rows[name], {"tp_group": groups.tp, "dp_cp_group": groups.dp_cp}
        parameter = self.get_parameter(name)
        if isinstance(row.layout, Sharded):
            return make_tp_sharded_tensor_for_checkpoint(
                parameter, row.megatron, row.layout.dim, **places
            )
        return make_sharded_tensor_for_checkpoint(parameter, row.megatron, **places)

    def _shard(self, row: Entry, whole: Tensor) -> Tensor:
        return row.layout.shard(whole, self._group.size(), self._group.rank()).contiguous()
