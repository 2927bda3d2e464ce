"""Mistakes that a CPU run cannot show, planted in the product one at a time. Runs on each rank."""

from dataclasses import replace
from unittest.mock import patch

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel

from megadistill.inference.weight_sync import checksum
from megadistill.models.megatron import loading as models
from megadistill.models.megatron import offload, schedule, world
from megadistill.models.megatron import trainer as trainer_module
from megadistill.models.megatron.checkpoint import shards
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import random_samples
from tests.models.megatron.worlds import renew_world

SAMPLES = random_samples((8, 8))


def _score(trainer, name=STUDENT):
    trainer.whole_batch.score(name, [sample.span for sample in SAMPLES])


def _batch_left_on_host(trainer, directory):
    with patch.object(schedule, "_on", lambda device, batch: batch):
        _score(trainer)


def _teacher_left_on_host(trainer, directory):
    with patch.object(offload.TeacherOffloader, "_settle", lambda self, models: None):
        _score(trainer, "same")


def _batch_on_another_gpu(trainer, directory):
    move, other = schedule._on, torch.device("cuda", 1 - trainer.rank)
    with patch.object(schedule, "_on", lambda device, batch: move(other, batch)):
        _score(trainer)


def _sequence_lengths_left_on_host(trainer, directory):
    move = schedule._on

    def move_all_but_lengths(device, batch):
        return replace(move(device, batch), cu_seqlens=batch.cu_seqlens)

    with patch.object(schedule, "_on", move_all_but_lengths):
        _score(trainer)


def _host_tensor_in_a_collective(trainer, directory):
    with patch.object(torch, "tensor", lambda value, device: torch.as_tensor(value)):
        world.most_memory_gib(trainer.world)


def _numpy_of_a_device_tensor(trainer, directory):
    with patch.object(checksum, "fold_by_torch", checksum.fold_by_numpy):
        checksum.checksum(trainer._student.model.named_parameters())


def _gradients_not_restored(trainer, directory):
    trainer.make_room()
    with patch.object(
        DistributedDataParallel, "restore_grad_buffers", lambda *args, **kwargs: None
    ):
        trainer.whole_batch.step(SAMPLES, nll, learning_rate=1e-3)


def _copy_to_host_in_the_forked_writer(trainer, directory):
    with patch.object(shards, "_on_host", lambda tensor: tensor):
        trainer.save(directory / "never-written", {})
        trainer.await_save(wait=True)


def _fp8_batch_not_padded(trainer, directory):
    def unpadded(config, specs, world):
        return replace(models.packing_rules(config, specs, world), multiple=1)

    with patch.object(trainer_module, "packing_rules", unpadded):
        _score(trainer)


MISTAKES = {
    "batch left on the host": _batch_left_on_host,
    "teacher left on the host": _teacher_left_on_host,
    "batch on another GPU": _batch_on_another_gpu,
    "sequence lengths left on the host": _sequence_lengths_left_on_host,
    "host tensor in a collective": _host_tensor_in_a_collective,
    "numpy of a device tensor": _numpy_of_a_device_tensor,
    "gradients not restored": _gradients_not_restored,
    "copy to the host in the forked writer": _copy_to_host_in_the_forked_writer,
    "FP8 batch not padded": _fp8_batch_not_padded,
}


def plant_all(directory):
    """Return the error that each mistake caused, or None."""
    errors = {}
    for name, plant in MISTAKES.items():
        precision = "fp8_current" if "FP8" in name else "bf16"
        settings = {"precision": precision, "checks": {"fp8_scores": True}}
        trainer = MegatronTrainer(run_config(directory / "shallow", {"dp": 2}, **settings))
        errors[name] = error_of(plant, trainer, directory)
        parallel_state.destroy_model_parallel()
        renew_world()
    errors["two ranks on one GPU"] = error_of(_two_ranks_on_one_gpu)
    return errors


def _two_ranks_on_one_gpu():
    store = dist.PrefixStore("shared", dist.distributed_c10d._get_default_store())
    with torch.cuda.device(0):
        dist.ProcessGroupNCCL(store, dist.get_rank(), 2, dist.ProcessGroupNCCL.Options())


def error_of(function, *args):
    try:
        function(*args)
    except (AssertionError, OSError, RuntimeError, TypeError, ValueError) as error:
        return str(error)
    return None
