"""What the ranks of a test world measure on prompts with images."""

from contextlib import closing
from unittest.mock import patch

import numpy as np

from megadistill.config.schema import BatchConfig, ModelConfig
from megadistill.data.images.processing import ImageProcessor
from megadistill.models.megatron import tower
from megadistill.models.megatron.batches import replica_batches
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.worlds import renew_world


def measure_all(cases, max_tokens):
    """Measure each `(directory, layout, samples)`. A directory has a student and two teachers."""
    return {name: _measure(*case, max_tokens) for name, case in cases.items()}


def _measure(directory, layout, samples, max_tokens):
    teachers = {name: ModelConfig(path=str(directory / name)) for name in ("same", "other")}
    batch = BatchConfig(size=4, micro_batch_tokens=512, share_prefixes=True)
    config = run_config(directory / STUDENT, layout, teachers=teachers, batch=batch)
    data = config.data.model_copy(update={"max_image_tokens": max_tokens})
    tower._TOWERS.clear()  # The previous case's still has its outputs.
    spans = [sample.span for sample in samples]
    with (
        closing(MegatronTrainer(config.model_copy(update={"data": data}))) as trainer,
        patch.object(
            ImageProcessor, "pixels", autospec=True, side_effect=ImageProcessor.pixels
        ) as spy,
    ):
        whole = trainer.whole_batch
        found = {name: np.concatenate(whole.score(name, spans)) for name in (STUDENT, *teachers)}
        step = whole.step(samples, nll, learning_rate=0.0)
        batches = replica_batches(samples, trainer.replica.models.rules(), trainer.world)
        found |= {
            "loss": step.loss,
            "grad norm": step.grad_norm,
            "processed": spy.call_count,
            "computed": sum(len(one.token_ids_T) for one in batches),
        }
    renew_world()
    return found
