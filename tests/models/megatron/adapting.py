"""What ranks do to compare adapters (LoRA) with those of the `peft` library, which wrote the reference.

Runs in the spawned processes, so it imports neither transformers nor peft.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from megadistill.config.lora import LoraConfig
from megadistill.config.schema import StudentConfig
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.layers.adapters import Adapters
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import FloatArray, Sample, TokenSpan
from tests.models.megatron.depths import models_for
from tests.models.megatron.ranks import (
    Layout,
    _largest_of,
    _relative,
    gradients_of,
    largest_gap,
    nll,
    run_config,
    worst,
)
from tests.models.megatron.resuming import weights_of
from tests.models.megatron.worlds import renew_world

LORA = LoraConfig(rank=4, alpha=6)
FILE = "{model}.adapted"
MODEL = "qwen2_tied"


@dataclass(frozen=True, kw_only=True)
class Adapted:
    """Adapters that are no longer zero, and what peft's model and two AdamW steps give in fp32."""

    model: str
    spans: list[TokenSpan]
    samples: list[Sample]
    start: dict[str, Tensor]
    """By peft's names."""
    logprobs: list[FloatArray]
    losses: list[float]
    grad_norms: list[float]
    gradients: dict[str, Tensor]
    """Of the first step, clipped."""
    adapters: dict[str, Tensor]
    """After the last step."""
    merged: dict[str, Tensor]
    """The whole model then, as peft merges it."""


def compare_adapted(
    directory: Path, layouts: Mapping[str, Layout], model: str = MODEL
) -> dict[str, dict[str, float]]:
    """Largest gaps from the reference over all ranks, by the layout's name."""
    found = {}
    for name, layout in layouts.items():
        models = models_for(directory, layout)
        reference: Adapted = torch.load(models / FILE.format(model=model), weights_only=False)
        found[name] = worst(_gaps(models, reference, layout))
        renew_world()
    return found


def resume_adapted(directory: Path, layouts: Sequence[Layout]) -> list[dict[str, float]]:
    """Gaps of every layout from the first, which saved after two steps, then and two steps later."""
    reference: Adapted = torch.load(directory / FILE.format(model=MODEL), weights_only=False)
    place = directory / "adapted.checkpoint"
    kept: dict[str, Any] = {}
    gaps = []
    for layout in (layouts[0], *layouts):
        trainer = adapted_trainer(directory / reference.model, layout)
        if kept:
            trainer.load(place)
        else:
            take_steps(trainer, reference)
            trainer.save(place, {})
        weights = weights_of(trainer)
        losses = take_steps(trainer, reference)
        final = weights_of(trainer)
        kept = kept or {"weights": weights, "losses": losses, "final": final}
        found = {
            "weights": largest_gap(weights, kept["weights"]),
            "losses": max(abs(a - b) for a, b in zip(losses, kept["losses"], strict=True)),
            "final": largest_gap(final, kept["final"]),
        }
        gaps.append(worst(found))
        trainer.close()
        renew_world()
    return gaps[1:]


def take_steps(trainer: MegatronTrainer, reference: Adapted) -> list[float]:
    """Losses of two steps."""
    return [
        trainer.whole_batch.step(reference.samples, nll, learning_rate=1e-3).loss for _ in range(2)
    ]


def adapted_trainer(model_dir: Path, layout: Layout, lora: LoraConfig = LORA) -> MegatronTrainer:
    """A trainer whose student trains adapters, and is its own teacher."""
    student = StudentConfig(path=str(model_dir), lora=lora)
    return MegatronTrainer(run_config(model_dir, layout, student=student))


@torch.no_grad()
def put(trainer: MegatronTrainer, adapters: Mapping[str, Tensor]) -> None:
    """Give the student these adapters, by peft's names, as a checkpoint would."""
    group = trainer.world.groups.tp
    for module in trainer._student.model.modules():
        if isinstance(module, Adapters):
            for name, row in module.rows.items():
                full = row.merge(trainer._spec, [adapters[row.hf[0]]])
                value = row.layout.shard(full, group.size(), group.rank())
                module.get_parameter(name).copy_(value)
    assert trainer._student.optimizer is not None
    calls_megatron(trainer._student.optimizer.reload_model_params)()


def _gaps(directory: Path, reference: Adapted, layout: Layout) -> dict[str, float]:
    trainer = adapted_trainer(directory / reference.model, layout)
    before = trainer.whole_batch.score(STUDENT, reference.spans)
    frozen = trainer.whole_batch.score("same", reference.spans)
    put(trainer, reference.start)
    gaps = {
        "start": _largest_of(zip(before, frozen, strict=True)),
        "teacher": _largest_of(
            zip(trainer.whole_batch.score("same", reference.spans), frozen, strict=True)
        ),
        "logprob": _largest_of(
            zip(
                trainer.whole_batch.score(STUDENT, reference.spans), reference.logprobs, strict=True
            )
        ),
    }
    results = []
    for step in range(len(reference.losses)):
        results.append(trainer.whole_batch.step(reference.samples, nll, learning_rate=1e-3))
        if not step:
            gaps["gradient"] = _relative(dict(gradients_of(trainer)), reference.gradients)
    gaps["loss"] = max(abs(r.loss - x) for r, x in zip(results, reference.losses, strict=True))
    gaps["grad norm"] = max(
        abs(r.grad_norm / x - 1) for r, x in zip(results, reference.grad_norms, strict=True)
    )
    adapters = {name: tensor.clone() for name, tensor in trainer.adapter_tensors()}
    gaps["adapters"] = largest_gap(adapters, reference.adapters)
    merged = {name: tensor.clone() for name, tensor in trainer.hf_tensors()}
    gaps["merged"] = largest_gap(merged, reference.merged)
    trainer.close()
    return gaps
