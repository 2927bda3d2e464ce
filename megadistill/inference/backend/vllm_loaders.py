"""Adapts tensors with plain names to the loaders of those vLLM models that need something else."""

from collections.abc import Iterator

import torch
from vllm.distributed import get_tensor_model_parallel_rank

from megadistill.models.weights.tensor_names import Naming


class LoaderInputs:
    """The inputs of one model's `load_weights`. Create it before vLLM sets its parameters aside."""

    def __init__(self, model: torch.nn.Module, model_type: str) -> None:
        self._naming = Naming(renamed=model_type == "nemotron_h", splits_gate_up=False)
        self._is_gpt_oss = model_type == "gpt_oss"
        self._sinks = {
            name.replace(".attn.", ".self_attn."): parameter
            for name, parameter in model.named_parameters()
            if name.endswith(".attn.sinks")
        }

    def of(self, name: str, tensor: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield what the loader must get for one tensor.

        gpt-oss's loader copies sinks and stacked experts into placeholders, which a reload discards
        without an error. The sinks are therefore copied here, and the experts are sent one by one.
        """
        if (sinks := self._sinks.get(name)) is not None:
            sinks.data.copy_(torch.split(tensor, len(sinks))[get_tensor_model_parallel_rank()])
        if self._is_gpt_oss and (parts := self._naming.parts(name, len(tensor))):
            yield from zip(parts, tensor, strict=True)
        else:
            yield self._naming.stored(name), tensor
