"""Measures checkpoints and master weights on two emulated ranks, with many small buckets."""

from contextlib import closing, contextmanager
from functools import partial
from unittest.mock import patch

import psutil
import torch

from megadistill.config.schema import OptimizerConfig
from megadistill.models.megatron import training
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.models.megatron import resuming
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import random_samples
from tests.models.megatron.worlds import renew_world


@contextmanager
def _opened(model_dir, layout):
    """Open a trainer in which, as at full size, a large matrix fills a bucket."""
    settings = partial(training.DistributedDataParallelConfig, bucket_size=50_000)
    optimizer = OptimizerConfig(rounding="stochastic")
    config = run_config(model_dir, layout, precision="bf16", optimizer=optimizer)
    with (
        patch.object(training, "DistributedDataParallelConfig", settings),
        closing(MegatronTrainer(config)) as trainer,
    ):
        yield trainer
    renew_world()


def _state(trainer):
    """Return a copy of this rank's weights and optimizer state, as one tensor."""
    tensors = list(trainer._student.model.parameters())
    for part in trainer._student.optimizer.chained_optimizers:
        for master, state in part.optimizer.state.items():
            tensors += [master, state["exp_avg"], state["exp_avg_sq"]]
    return torch.cat([tensor.detach().cpu().float().flatten() for tensor in tensors])


def _load(trainer, place):
    """Load a checkpoint, and return all ranks' reads and this rank's extra GPU memory, in bytes."""
    torch.cuda.reset_peak_memory_stats()
    held = torch.cuda.memory_allocated()
    before = psutil.Process().io_counters().read_chars
    trainer.load(place)
    read = psutil.Process().io_counters().read_chars - before
    extra = torch.cuda.max_memory_allocated() - held
    return sum(trainer.join([read])), extra


def save_and_load(model_dir):
    untrained, trained = model_dir.with_suffix(".untrained"), model_dir.with_suffix(".trained")
    found = {}
    equal = {}
    with _opened(model_dir, {"tp": 2}) as trainer:
        trainer.save(untrained, {})
    with _opened(model_dir, {"dp": 2}) as trainer:
        found["buckets"] = len(trainer._student.buffers[0].buckets)
        dithered = _state(trainer)
        trainer.whole_batch.step(random_samples((9, 20)), nll, learning_rate=1e-3)
        saved = _state(trainer)
        trainer.save(trained, {})
        trainer.await_save(wait=True)
        trainer.barrier()
        found["written"] = [file.stat().st_size for file in trained.glob("*.distcp")]
        found["read resharded"], _ = _load(trainer, untrained)
        equal["dithered in another layout"] = torch.equal(_state(trainer), dithered)
        found["read"], found["extra memory"] = _load(trainer, trained)
        equal["resumed"] = torch.equal(_state(trainer), saved)
    with _opened(model_dir, {"dp": 2}) as trainer:
        resuming.load_with_megatron(trainer, trained)
        equal["loaded by Megatron"] = torch.equal(_state(trainer), saved)
        found["equal"] = trainer.join([equal])
    return found
