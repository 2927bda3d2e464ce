"""Measures checkpoints and master weights on two emulated ranks, with many small buckets."""

from contextlib import closing, contextmanager
from functools import partial
from unittest.mock import patch

import psutil
import torch

from megadistill.config.schema import OptimizerConfig
from megadistill.models.megatron import training
from megadistill.models.megatron.engine import Engine
from tests.models.megatron import resuming
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import random_samples
from tests.models.megatron.worlds import renew_world


@contextmanager
def _opened(model_dir, layout):
    """Open an engine in which, as at full size, a large matrix fills a bucket."""
    settings = partial(training.DistributedDataParallelConfig, bucket_size=50_000)
    optimizer = OptimizerConfig(rounding="stochastic")
    config = run_config(model_dir, layout, precision="bf16", optimizer=optimizer)
    with (
        patch.object(training, "DistributedDataParallelConfig", settings),
        closing(Engine(config)) as engine,
    ):
        yield engine
    renew_world()


def _state(engine):
    """Return a copy of this rank's weights and optimizer state, as one tensor."""
    tensors = list(engine._student.model.parameters())
    for part in engine._student.optimizer.chained_optimizers:
        for master, state in part.optimizer.state.items():
            tensors += [master, state["exp_avg"], state["exp_avg_sq"]]
    return torch.cat([tensor.detach().cpu().float().flatten() for tensor in tensors])


def _load(engine, place):
    """Load a checkpoint, and return all ranks' reads and this rank's extra GPU memory, in bytes."""
    torch.cuda.reset_peak_memory_stats()
    held = torch.cuda.memory_allocated()
    before = psutil.Process().io_counters().read_chars
    engine.load(place)
    read = psutil.Process().io_counters().read_chars - before
    extra = torch.cuda.max_memory_allocated() - held
    return sum(engine.join([read])), extra


def save_and_load(model_dir):
    untrained, trained = model_dir.with_suffix(".untrained"), model_dir.with_suffix(".trained")
    found = {}
    equal = {}
    with _opened(model_dir, {"tp": 2}) as engine:
        engine.save(untrained, {})
    with _opened(model_dir, {"dp": 2}) as engine:
        found["buckets"] = len(engine._student.buffers[0].buckets)
        dithered = _state(engine)
        engine.step(random_samples((9, 20)), nll, learning_rate=1e-3)
        saved = _state(engine)
        engine.save(trained, {})
        engine.await_save(wait=True)
        engine.barrier()
        found["written"] = [file.stat().st_size for file in trained.glob("*.distcp")]
        found["read resharded"], _ = _load(engine, untrained)
        equal["dithered in another layout"] = torch.equal(_state(engine), dithered)
        found["read"], found["extra memory"] = _load(engine, trained)
        equal["resumed"] = torch.equal(_state(engine), saved)
    with _opened(model_dir, {"dp": 2}) as engine:
        resuming.load_with_megatron(engine, trained)
        equal["loaded by Megatron"] = torch.equal(_state(engine), saved)
        found["equal"] = engine.join([equal])
    return found
