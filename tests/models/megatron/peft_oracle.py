"""What the `peft` library gives on Hugging Face's model, for our adapters to match."""

from collections.abc import Sequence
from pathlib import Path

import peft
import torch
from torch import Tensor

from tests.models.megatron import oracle
from tests.models.megatron.adapting import FILE, LORA, Adapted
from tests.models.megatron.reference import random_samples, random_spans


def write_reference(directory: Path, model: str, lengths: Sequence[int]) -> None:
    """Random adapters, scores with them, and two AdamW steps with the gradient clipped to norm one."""
    adapted = adapted_model(directory / model)
    spans, samples = random_spans(lengths), random_samples(lengths)
    start = tensors_of(adapted)
    with torch.no_grad():
        logprobs = [oracle.scored(oracle.token_logprobs(adapted, s), s).numpy() for s in spans]
    parameters = [p for p in adapted.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=oracle.LEARNING_RATE, weight_decay=0.0)
    losses, grad_norms = [], []
    gradients: dict[str, Tensor] = {}
    for _ in range(oracle.NUM_STEPS):
        optimizer.zero_grad()
        total = oracle.loss(adapted, samples)
        torch.autograd.backward(total)
        grad_norms.append(float(torch.nn.utils.clip_grad_norm_(parameters, 1.0)))
        losses.append(total.item())
        gradients = gradients or tensors_of(adapted, gradients=True)
        optimizer.step()
    reference = Adapted(
        model=model,
        spans=spans,
        samples=samples,
        start=start,
        logprobs=logprobs,
        losses=losses,
        grad_norms=grad_norms,
        gradients=gradients,
        adapters=tensors_of(adapted),
        merged=oracle.weights_of(adapted.merge_and_unload()),
    )
    torch.save(reference, directory / FILE.format(model=model))


def adapted_model(model_dir: Path) -> peft.PeftModel:
    """The model with random adapters: as they begin, B is zero, which hides mistakes."""
    text_layers = r".*model\.layers\.\d+\.\w+\.\w*proj\w*"
    settings = peft.LoraConfig(r=LORA.rank, lora_alpha=int(LORA.alpha), target_modules=text_layers)
    torch.manual_seed(2)
    adapted = peft.get_peft_model(oracle.read_model(model_dir), settings)
    with torch.no_grad():
        for name, parameter in adapted.named_parameters():
            if "lora_B" in name:
                parameter.normal_(std=0.1)
    return adapted


def tensors_of(adapted: torch.nn.Module, *, gradients: bool = False) -> dict[str, Tensor]:
    """Copies of the adapters, or of their gradients, by the names that they are saved under."""
    own = {name: p for name, p in adapted.named_parameters() if p.requires_grad}
    values = {name: p.grad if gradients else p.detach() for name, p in own.items()}
    values = {name.replace(".language_model", ""): one for name, one in values.items()}
    return {n.replace(".default", ""): t.clone() for n, t in values.items() if t is not None}
