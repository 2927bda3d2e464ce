"""RMSNorm variants that Megatron lacks, for both CPUs and GPUs."""

from collections.abc import Mapping
from typing import Any

import torch
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    reduce_from_tensor_model_parallel_region,
    set_tensor_model_parallel_attributes,
)
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.utils import make_sharded_tensors_for_checkpoint
from torch import Tensor
from torch.nn import functional

from megadistill.models.megatron.layers.configs import changed


def normalised(x: Tensor, weight: Tensor, config: TransformerConfig) -> Tensor:
    """Apply RMSNorm to the last dimension, with `1 + weight` as the scale if zero-centered."""
    if config.layernorm_zero_centered_gamma:
        # Use fp32, because adding a small weight to 1 loses too much precision in bf16.
        normed = functional.rms_norm(
            x.float(), weight.shape, 1 + weight.float(), config.layernorm_epsilon
        )
        return normed.to(x.dtype)
    return functional.rms_norm(x, weight.shape, weight, config.layernorm_epsilon)


def without_weight(x: Tensor, config: TransformerConfig) -> Tensor:
    """Apply an RMSNorm that has no weight to the last dimension."""
    return functional.rms_norm(x, x.shape[-1:], eps=config.layernorm_epsilon)


def new_parameter(
    config: TransformerConfig, *shape: int, by_token: bool = False
) -> torch.nn.Parameter:
    """Create an uninitialized parameter on this rank's device.

    Pass `by_token` for a replicated one that sees only this rank's tokens under sequence
    parallelism, so that Megatron sums its gradient.
    """
    values = torch.empty(shape, dtype=config.params_dtype, device=torch.cuda.current_device())
    parameter = torch.nn.Parameter(values)
    parameter.sequence_parallel = by_token and config.sequence_parallel  # type: ignore[attr-defined]
    return parameter


class ShardedParameters:
    """A mixin that describes a module's parameters to Megatron's distributed checkpoints."""

    axes: Mapping[str, int] = {}
    """The sharded dimension of each tensor-parallel parameter."""
    tp_group: Any

    def sharded_state_dict(
        self,
        prefix: str = "",
        sharded_offsets: tuple[tuple[int, int, int], ...] = (),
        metadata: dict[str, Any] | None = None,
    ) -> dict[str, Any]:
        """Return the parameters as sharded tensors."""
        return make_sharded_tensors_for_checkpoint(  # type: ignore[no-any-return]
            self.state_dict(prefix="", keep_vars=True),  # type: ignore[attr-defined]
            prefix,
            self.axes,
            sharded_offsets,
            tp_group=self.tp_group,
            dp_cp_group=(metadata or {})["dp_cp_group"],
        )


class _Norm(ShardedParameters, torch.nn.Module):
    def __init__(self, size: int, config: TransformerConfig, group: Any, device: Any) -> None:
        """Create a local weight of `size` elements in the tensor-parallel `group`."""
        super().__init__()
        self.config = config
        self.tp_group = group
        weight = torch.ones(size, dtype=config.params_dtype, device=device)
        self.weight = torch.nn.Parameter(weight)


class OutputNorm(_Norm):
    """A forward hook that normalizes an attention or MLP output before the residual addition."""

    def __init__(self, config: TransformerConfig, group: Any, device: Any) -> None:
        super().__init__(config.hidden_size, config, group, device)
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(
        self, block: torch.nn.Module, inputs: Any, outputs: tuple[Tensor, Tensor | None]
    ) -> tuple[Tensor, None]:
        """Normalize the output `[S, B, hidden_size]`. A deferred bias would miss the norm."""
        output, bias = outputs
        assert bias is None
        return normalised(output, self.weight, self.config), None


def add_output_norms(model: LanguageModule, eps: float, device: torch.device) -> None:
    """Add an `output_norm` to the attention and the MLP of every layer on this pipeline stage."""
    config = changed(model.config, layernorm_epsilon=eps)
    for layer in model.decoder.layers:
        for block in (layer.self_attention, layer.mlp):
            norm = OutputNorm(config, layer.tp_group, device)
            block.add_module("output_norm", norm)
            block.register_forward_hook(norm)


class JointNorm(_Norm):
    """An RMSNorm over the channels of all heads, which are sharded over tensor-parallel ranks."""

    axes: Mapping[str, int] = {"weight": 0}

    def __init__(self, size: int, config: TransformerConfig, group: Any, device: Any) -> None:
        """Create the norm for `size` channels, counted over all heads and ranks."""
        super().__init__(size // group.size(), config, group, device)
        self.size = size
        set_tensor_model_parallel_attributes(self.weight, is_parallel=True, dim=0, stride=1)

    def forward(self, heads_SBHD: Tensor) -> Tensor:
        """Normalize `[S, B, H, D]`, where H is the number of heads on this rank."""
        x = heads_SBHD.flatten(-2).float()
        squares = reduce_from_tensor_model_parallel_region(
            x.square().sum(-1, keepdim=True), group=self.tp_group
        )
        # Every rank's heads also contribute to the gradient of the sum.
        mean = copy_to_tensor_model_parallel_region(squares, group=self.tp_group) / self.size
        normed = self.weight * (x * torch.rsqrt(mean + self.config.layernorm_epsilon))
        return normed.to(heads_SBHD.dtype).view_as(heads_SBHD)
