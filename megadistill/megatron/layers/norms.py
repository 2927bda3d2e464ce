"""Root-mean-square norms that Megatron has no module for, on a CPU and a GPU alike."""

from collections.abc import Mapping
from typing import Any

import torch
from megatron.core.models.gpt import GPTModel
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    reduce_from_tensor_model_parallel_region,
    set_tensor_model_parallel_attributes,
)
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.utils import make_sharded_tensors_for_checkpoint
from torch import Tensor
from torch.nn import functional


def normalised(x: Tensor, weight: Tensor, config: TransformerConfig) -> Tensor:
    """`x` over the root mean square of its last dimension, times the weight or one more than it."""
    if config.layernorm_zero_centered_gamma:
        # In fp32, since one and a small weight do not go together in bf16.
        whole = functional.rms_norm(
            x.float(), weight.shape, 1 + weight.float(), config.layernorm_epsilon
        )
        return whole.to(x.dtype)
    return functional.rms_norm(x, weight.shape, weight, config.layernorm_epsilon)


class ShardedParameters:
    """A module whose parameters a checkpoint finds."""

    axes: Mapping[str, int] = {}
    """Parameters that tensor-parallel ranks share, and the dimension in which they are cut."""
    tp_group: Any

    def sharded_state_dict(
        self,
        prefix: str = "",
        sharded_offsets: tuple[tuple[int, int, int], ...] = (),
        metadata: dict[str, Any] | None = None,
    ) -> dict[str, Any]:
        """The parameters as Megatron's checkpoints want them described."""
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
        """A weight of `size` on this rank, one of `group`."""
        super().__init__()
        self.config, self.tp_group = config, group
        weight = torch.ones(size, dtype=config.params_dtype, device=device)
        self.weight = torch.nn.Parameter(weight)


class OutputNorm(_Norm):
    """Normalises, as a forward hook, what attention or a feed-forward block adds to the residual."""

    def __init__(self, config: TransformerConfig, group: Any, device: Any) -> None:
        super().__init__(config.hidden_size, config, group, device)
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(
        self, block: torch.nn.Module, inputs: Any, outputs: tuple[Tensor, Tensor | None]
    ) -> tuple[Tensor, None]:
        """The output `[S, B, hidden_size]`, and no bias, which would come too late."""
        output, bias = outputs
        assert bias is None
        return normalised(output, self.weight, self.config), None


def add_output_norms(model: GPTModel, device: torch.device) -> None:
    """Give both blocks of every layer of this pipeline stage an `output_norm`."""
    for layer in model.decoder.layers:
        for block in (layer.self_attention, layer.mlp):
            norm = OutputNorm(model.config, layer.tp_group, device)
            block.add_module("output_norm", norm)
            block.register_forward_hook(norm)


class JointNorm(_Norm):
    """Norm over the channels of all heads at once, of which each tensor-parallel rank has its own."""

    axes: Mapping[str, int] = {"weight": 0}

    def __init__(self, size: int, config: TransformerConfig, group: Any, device: Any) -> None:
        """`size`: channels of all heads."""
        super().__init__(size // group.size(), config, group, device)
        self.size = size
        set_tensor_model_parallel_attributes(self.weight, is_parallel=True, dim=0, stride=1)

    def forward(self, heads_SBHD: Tensor) -> Tensor:
        """`[S, B, H, D]` to the same, H being this rank's heads."""
        x = heads_SBHD.flatten(-2).float()
        squares = reduce_from_tensor_model_parallel_region(
            x.square().sum(-1, keepdim=True), group=self.tp_group
        )
        # The gradient of the sum comes from every rank's heads, too.
        mean = copy_to_tensor_model_parallel_region(squares, group=self.tp_group) / self.size
        normed = self.weight * (x * torch.rsqrt(mean + self.config.layernorm_epsilon))
        return normed.to(heads_SBHD.dtype).view_as(heads_SBHD)
