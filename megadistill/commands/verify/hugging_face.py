"""Reference log-probs and gradients from transformers, to compare our trainer with."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from torch import Tensor

from megadistill.commands.verify.parity import ParityValues
from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import is_wrapper
from megadistill.models.weights.tensor_names import Naming, is_encoder, plain_name
from megadistill.types import Sample, TokenSpan


def read_model(
    model_dir: Path, dtype: torch.dtype = torch.float32, device: str = "cpu"
) -> torch.nn.Module:
    """Load a saved model with transformers."""
    loader: Any = transformers.AutoModelForCausalLM
    if is_wrapper(read_settings(model_dir / "config.json")):
        loader = transformers.AutoModelForImageTextToText
    model = loader.from_pretrained(model_dir, dtype=dtype)
    assert isinstance(model, torch.nn.Module)
    return torch.nn.Module.to(model, device)  # The override in transformers is untyped.


def token_logprobs(model: torch.nn.Module, span: TokenSpan) -> Tensor:
    """Compute differentiable fp32 log-probs with shape `[N - 1, vocabulary]`."""
    ids = torch.from_numpy(span.token_ids_N.astype(np.int64)).to(next(model.parameters()).device)
    rows: Tensor = model(input_ids=ids[None]).logits[0, :-1].float().log_softmax(-1)
    return rows


def scored(rows: Tensor, span: TokenSpan) -> Tensor:
    """Select the scored tokens' entries from the output of `token_logprobs`."""
    tail = torch.from_numpy(span.token_ids_N[-span.num_scored :].astype(np.int64)).to(rows.device)
    return rows[-span.num_scored :].gather(1, tail[:, None])[:, 0]


def by_expert(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Split stacked MoE weights, as transformers loads them, and give all tensors plain names.

    The tensors of a multimodal model's encoders are left out.
    """
    plain = {plain_name(name): tensor for name, tensor in tensors.items() if not is_encoder(name)}
    naming = Naming(splits_gate_up=not any(name.endswith("gate_up_proj_bias") for name in plain))
    unstacked: dict[str, Tensor] = {}
    for name, tensor in plain.items():
        if parts := naming.parts(name, len(tensor) if tensor.dim() else 0):
            unstacked |= dict(zip(parts, tensor.flatten(0, 1).chunk(len(parts)), strict=True))
        else:
            unstacked[name] = tensor
    return unstacked


def gradients_of(model: torch.nn.Module) -> dict[str, Tensor]:
    """Copy the model's gradients, keyed by their names in the checkpoint."""
    named = model.named_parameters()
    return by_expert({name: p.grad.clone() for name, p in named if p.grad is not None})


def measure_oracle(
    model_dir: Path, samples: Sequence[Sample], dtype: torch.dtype, device: str
) -> ParityValues:
    """Run each sample without packing. The loss is `-sum(weights * log-probs)`."""
    model = read_model(model_dir, dtype, device)
    logprobs = []
    loss = 0.0
    for sample in samples:
        rows = scored(token_logprobs(model, sample.span), sample.span)
        sample_loss = -(rows * torch.from_numpy(sample.weights_R).to(device)).sum()
        torch.autograd.backward(sample_loss)
        logprobs.append(rows.detach().cpu().numpy())
        loss += sample_loss.item()
    gradients = {name: tensor.float().cpu().numpy() for name, tensor in gradients_of(model).items()}
    return ParityValues(logprobs=np.concatenate(logprobs), loss=loss, gradients=gradients)
