"""The norms and linear layers of a model: Transformer Engine's, or their twins in plain PyTorch.

Both use Transformer Engine's parameter names, in which a linear layer owns the norm before it. One
conversion table and one set of checkpoint keys therefore serve both.

Shape legend: T tokens, D input size, F output size.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any

import torch
from megatron.core.dist_checkpointing.mapping import ShardedTensor
from megatron.core.extensions import transformer_engine as te
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megadistill.models.megatron.layers.norms import ShardedParameters, new_parameter, normalised


class RMSNorm(torch.nn.RMSNorm):
    """An RMSNorm that supports sequence parallelism.

    Megatron's PyTorch norm rejects sequence parallelism, although all it needs is the attribute
    that makes Megatron sum the weight's gradient over the tensor-parallel group.
    """

    def __init__(
        self, config: TransformerConfig, hidden_size: int, eps: float = 1e-5, **unused: Any
    ) -> None:
        device = torch.cuda.current_device()
        super().__init__(hidden_size, eps=eps, dtype=config.params_dtype, device=device)
        self.config = config
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(self, x: Tensor) -> Tensor:
        """Normalize `x` along its last dimension."""
        return normalised(x, self.weight, self.config)


class RMSNormColumnParallelLinear(ShardedParameters, ColumnParallelLinear):  # type: ignore[misc]
    """A norm and a linear layer: the PyTorch twin of `TELayerNormColumnParallelLinear`."""

    axes: Mapping[str, int] = {"weight": 0, "bias": 0}  # The norm's weight is replicated.

    def __init__(
        self, input_size: int, output_size: int, *, config: TransformerConfig, **linear: Any
    ) -> None:
        super().__init__(input_size, output_size, config=config, **linear)
        weight = torch.ones(
            input_size, dtype=config.params_dtype, device=torch.cuda.current_device()
        )
        self.layer_norm_weight = torch.nn.Parameter(weight)
        self.layer_norm_weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor | None]:
        """Normalize `x` and apply the linear layer; return the output and any deferred bias.

        The input is flattened to 2D first, because a batch dimension of size one can have any
        stride. With an unusual stride and a frozen weight, PyTorch multiplies token by token, which
        is slower and rounds differently.
        """
        rows = x.reshape(-1, x.size(-1))
        normed = normalised(rows, self.layer_norm_weight, self.config)
        result: tuple[Tensor, Tensor | None] = super().forward(
            normed.view(x.shape), *args, **kwargs
        )
        return result


class ReplicatedLinear(ShardedParameters, torch.nn.Module):
    """A linear layer that every rank holds whole: the twin of a duplicated `TELinear`."""

    _tp_group: Any

    @property
    def tp_group(self) -> Any:
        return self._tp_group

    def __init__(
        self, input_size: int, output_size: int, *, config: TransformerConfig, **unused: Any
    ) -> None:
        super().__init__()
        self.weight = new_parameter(config, output_size, input_size, by_token=True)

    def forward(self, x: Tensor) -> tuple[Tensor, None]:
        """Return the output, and no bias."""
        rows_TF = self._forward_impl(input=x.reshape(-1, x.size(-1)), weight=self.weight)
        return rows_TF.view(*x.shape[:-1], -1), None

    def _forward_impl(self, input: Tensor, weight: Tensor) -> Tensor:
        """Compute the matmul. FP8 emulation wraps this method, as in Megatron's linear layers."""
        return torch.matmul(input, weight.t())


class GroupedLinear(torch.nn.Module):
    """One linear layer per local expert: the PyTorch twin of Transformer Engine's grouped GEMM."""

    def __init__(  # noqa: PLR0913 - Megatron's signature
        self,
        num_gemms: int,
        input_size: int,
        output_size: int,
        *,
        config: TransformerConfig,
        pg_collection: ProcessGroupCollection,
        bias: bool,
        skip_bias_add: bool,
        **unused: Any,  # Megatron's options for tensor parallelism.
    ) -> None:
        super().__init__()
        self.groups = pg_collection
        self._count = num_gemms
        self._kinds = ("weight", "bias") if bias else ("weight",)
        self._adds_bias = bias and not skip_bias_add
        shapes = {"weight": (output_size, input_size), "bias": (output_size,)}
        for expert, kind in product(range(num_gemms), self._kinds):
            self.register_parameter(f"{kind}{expert}", new_parameter(config, *shapes[kind]))

    def forward(self, rows_TD: Tensor, lengths: list[int]) -> tuple[Tensor, list[Tensor] | None]:
        """Apply each expert to its `lengths[i]` consecutive rows.

        Returns `[T, F]`, and the experts' biases if the caller must add them.
        """
        pairs = zip(torch.split(rows_TD, lengths), self._each("weight"), strict=True)
        outputs = [self._forward_impl(input=rows, weight=weight_FD) for rows, weight_FD in pairs]
        if self._adds_bias:
            return torch.cat([*map(torch.add, outputs, self._each("bias"), strict=True)]), None
        return torch.cat(outputs), self._each("bias") if "bias" in self._kinds else None

    def _each(self, kind: str) -> list[Tensor]:
        return [self.get_parameter(f"{kind}{expert}") for expert in range(self._count)]

    def _forward_impl(self, input: Tensor, weight: Tensor) -> Tensor:
        """Compute the matmul. FP8 emulation wraps this method, as in Megatron's linear layers."""
        return torch.matmul(input, weight.t())

    def sharded_state_dict(
        self,
        prefix: str = "",
        sharded_offsets: tuple[tuple[int, int, int], ...] = (),
        metadata: dict[str, Any] | None = None,
    ) -> dict[str, ShardedTensor]:
        """Describe all ranks' experts as one tensor, with its axis after `sharded_offsets`."""
        first = self._count * self.groups.ep.rank()
        total = self._count * self.groups.ep.size()
        return {
            f"{prefix}{kind}{expert}": ShardedTensor.from_rank_offsets(
                f"{prefix}{kind}",
                parameter,
                *sharded_offsets,
                (len(sharded_offsets), first + expert, total),
                replica_id=(0, 0, self.groups.expt_dp.rank()),
                prepend_axis_num=len(sharded_offsets) + 1,
            )
            for kind in self._kinds
            for expert, parameter in enumerate(self._each(kind))
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Modules:
    """The classes from which layers are built. The methods build linear layers without a bias."""

    norm: Any
    normed_column: Any
    column: Any
    row: Any
    replicated: Any
    grouped_column: Any
    grouped_row: Any

    def norm_and_column_parallel(
        self, inputs: int, outputs: int, config: TransformerConfig, group: Any
    ) -> Any:
        """Build a norm and a layer whose outputs are sharded over `group`."""
        return self.normed_column(inputs, outputs, gather_output=False, **_options(config, group))

    def column_parallel(
        self, inputs: int, outputs: int, config: TransformerConfig, group: Any
    ) -> Any:
        return self.column(inputs, outputs, gather_output=False, **_options(config, group))

    def row_parallel(self, inputs: int, outputs: int, config: TransformerConfig, group: Any) -> Any:
        return self.row(inputs, outputs, input_is_parallel=True, **_options(config, group))

    def duplicated(self, inputs: int, outputs: int, config: TransformerConfig, group: Any) -> Any:
        """Build a layer of which every rank in `group` has a copy."""
        options = {"parallel_mode": "duplicated", "skip_weight_param_allocation": False}
        layer = self.replicated(inputs, outputs, **options, **_options(config, None))
        layer._tp_group = group  # With this, checkpoints store only one rank's copy.
        return layer


def _options(config: TransformerConfig, group: Any) -> dict[str, Any]:
    return {
        "config": config,
        "init_method": config.init_method,
        "bias": False,
        "skip_bias_add": False,
        "is_expert": False,
        "tp_group": group,
    }


def modules(*, transformer_engine: bool) -> Modules:
    """Return Transformer Engine's classes, or those in plain PyTorch."""
    if transformer_engine:
        return Modules(
            norm=te.TENorm,
            normed_column=te.TELayerNormColumnParallelLinear,
            column=te.TEColumnParallelLinear,
            row=te.TERowParallelLinear,
            replicated=te.TELinear,
            grouped_column=te.TEColumnParallelGroupedLinear,
            grouped_row=te.TERowParallelGroupedLinear,
        )
    return Modules(
        norm=RMSNorm,
        normed_column=RMSNormColumnParallelLinear,
        column=ColumnParallelLinear,
        row=RowParallelLinear,
        replicated=ReplicatedLinear,
        grouped_column=GroupedLinear,
        grouped_row=GroupedLinear,
    )
