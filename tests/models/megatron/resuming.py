"""What ranks do to check that a loaded checkpoint goes on as if training had never stopped."""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from megatron.core import dist_checkpointing
from torch import Tensor

from megadistill.config.schema import Precision
from megadistill.models.megatron import checkpoint
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.models.megatron.ranks import Layout, largest_gap, nll, read_reference, run_config, worst
from tests.models.megatron.worlds import renew_world

EXTRA = {"step": 2, "cursor": {"general": [3, 4]}}
HANDED_OVER = "llama3_untied"
"""The model that goes from a world of two to one of one, and on to one of four."""


Job = tuple[str, Precision, tuple[Layout, ...]]
"""Model, precision, and layouts: the first saves, all load."""


def save_then_load_all(
    directory: Path, jobs: Sequence[Job]
) -> dict[tuple[str, Precision], list[dict[str, float]]]:
    """For each job, by model and precision, the gaps of every layout from the first."""
    found = {}
    for model_name, precision, layouts in jobs:
        save_and_go_on(directory, model_name, precision, layouts[0])
        found[model_name, precision] = [
            load_and_go_on(directory, model_name, precision, own) for own in layouts
        ]
    return found


def save_and_go_on(directory: Path, model_name: str, precision: Precision, layout: Layout) -> None:
    """Two steps, a checkpoint, two more steps while it is written; what they gave is kept beside it."""
    trainer = MegatronTrainer(run_config(directory / model_name, layout, precision=precision))
    train(trainer, directory, model_name, 2)
    place = directory / f"{model_name}.{precision}.checkpoint"
    # Only rank 0's directory counts.
    trainer.save(place if trainer.is_writer else directory / "elsewhere", EXTRA)
    kept: dict[str, Any] = {"weights": weights_of(trainer)}
    kept["losses"] = train(trainer, directory, model_name, 2)
    kept["final"] = weights_of(trainer)
    if trainer.is_writer:
        torch.save(kept, place / "kept.pt")
    trainer.close()
    renew_world()


def load_and_go_on(
    directory: Path, model_name: str, precision: Precision, layout: Layout
) -> dict[str, float]:
    """Largest gaps after loading, and after two more steps, from what `save_and_go_on` kept."""
    place = directory / f"{model_name}.{precision}.checkpoint"
    trainer = MegatronTrainer(run_config(directory / model_name, layout, precision=precision))
    assert trainer.load(place) == EXTRA
    kept: dict[str, Any] = torch.load(place / "kept.pt")
    gaps = {"weights": largest_gap(weights_of(trainer), kept["weights"])}
    losses = train(trainer, directory, model_name, 2)
    gaps["losses"] = max(abs(a - b) for a, b in zip(losses, kept["losses"], strict=True))
    gaps["final"] = largest_gap(weights_of(trainer), kept["final"])
    gaps = worst(gaps)
    trainer.close()
    renew_world()
    return gaps


def hand_over(directory: Path) -> float:
    """One process takes a step from what two data-parallel ranks saved, and saves; the gap of its loss."""
    place = directory / f"{HANDED_OVER}.fp32.checkpoint"
    trainer = MegatronTrainer(run_config(directory / HANDED_OVER, {}))
    trainer.load(place)
    (loss,) = train(trainer, directory, HANDED_OVER, 1)
    trainer.save(place / "one", EXTRA)
    trainer.close()
    return abs(loss - float(torch.load(place / "kept.pt")["losses"][0]))


def take_over(directory: Path, layout: Layout) -> dict[str, float]:
    """The next step from there on more ranks: gaps from the two ranks that went on by themselves."""
    place = directory / f"{HANDED_OVER}.fp32.checkpoint"
    kept: dict[str, Any] = torch.load(place / "kept.pt")
    trainer = MegatronTrainer(run_config(directory / HANDED_OVER, layout))
    trainer.load(place / "one")
    (loss,) = train(trainer, directory, HANDED_OVER, 1)
    gaps = {"loss": abs(loss - kept["losses"][1])}
    gaps["weights"] = largest_gap(weights_of(trainer), kept["final"])
    trainer.close()
    renew_world()
    return worst(gaps)


@calls_megatron
def load_with_megatron(trainer, place):
    """Load a checkpoint with Megatron's own loader and its own form of the optimizer state."""
    student = trainer._student
    model = checkpoint.model_state(student)
    metadata = checkpoint._metadata(student)
    # The loader calls deprecated PyTorch functions.
    with torch.no_grad(), warnings.catch_warnings(action="ignore"):
        optimizer = student.optimizer.sharded_state_dict(model, is_loading=True, metadata=metadata)
        template = {"model": checkpoint._without_extra_state(model), "optimizer": optimizer}
        state = dist_checkpointing.load(template, place)
        student.model.load_state_dict(state["model"])
        student.optimizer.load_state_dict(state["optimizer"])


def train(
    trainer: MegatronTrainer, directory: Path, model_name: str, num_steps: int
) -> list[float]:
    """Losses of so many steps on the model's samples."""
    samples = read_reference(directory, model_name).samples
    return [
        trainer.whole_batch.step(samples, nll, learning_rate=1e-3).loss for _ in range(num_steps)
    ]


def reference_losses(directory: Path, model_name: str, num_steps: int) -> Any:
    """What Hugging Face's first steps give, to rounding."""
    return pytest.approx(read_reference(directory, model_name).losses[:num_steps], abs=1e-5)


def weights_of(trainer: MegatronTrainer) -> dict[str, Tensor]:
    """Copies of the exported weights, on rank 0."""
    return {name: tensor.cpu().clone() for name, tensor in trainer.hf_tensors()}
