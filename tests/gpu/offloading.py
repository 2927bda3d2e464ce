"""Distills three teachers on two emulated ranks, with and without `student.offload`."""

import gc
import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file

from megadistill.algorithms.losses import full_vocabulary
from megadistill.config.lora import LoraConfig
from megadistill.config.schema import ModelConfig, StudentConfig
from megadistill.evaluate.teacher_states import TeacherStates
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import ScoreRequest
from tests.models.megatron.ranks import run_config
from tests.models.megatron.reference import random_samples
from tests.models.megatron.worlds import renew_world

SAMPLES = random_samples((6, 9, 7))
SPANS = [sample.span for sample in SAMPLES]
LOSS = partial(full_vocabulary, divergence="forward_kl")


def with_and_without(directory):
    model = directory / "whole_blocks"
    paths = {"same": model, "first": directory / "first", "second": directory / "second"}
    if dist.get_rank() == 0:
        weights = load_file(model / "model.safetensors")
        for name, scale in (("first", 0.8), ("second", 1.2)):
            shutil.copytree(model, paths[name])
            scaled = {key: scale * weight for key, weight in weights.items()}
            save_file(scaled, paths[name] / "model.safetensors")
    renew_world()
    loras = {"adapters": LoraConfig(rank=4, alpha=8), "all weights": None}
    return {
        name: [_measure(paths, lora, offload) for offload in (False, True)]
        for name, lora in loras.items()
    }


def _measure(paths, lora, offload):
    model = paths["same"]
    student = StudentConfig(path=str(model), lora=lora, offload=offload)
    teachers = {name: ModelConfig(path=str(path)) for name, path in paths.items()}
    config = run_config(model, {"tp": 2}, precision="bf16", student=student, teachers=teachers)
    checkpoint = model.with_suffix(f".offload-{offload}-{lora is None}")
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    held = torch.cuda.memory_allocated()
    with closing(MegatronTrainer(config)) as trainer:
        found = {"loading peak": torch.cuda.max_memory_allocated() - held}
        # Each use of the student follows a pass of a teacher.
        evict = partial(trainer.whole_batch.score, "second", SPANS[:1])
        losses = [_step(trainer)]
        evict()
        trainer.save(checkpoint, {})
        losses.append(_step(trainer))
        trainer.switches()
        _step(trainer)
        found["copies"] = [switch.model for switch in trainer.switches()]
        found["after a step"] = torch.cuda.memory_allocated() - held
        held = torch.cuda.memory_allocated()
        evict()
        found["added by a teacher"] = torch.cuda.memory_allocated() - held
        trainer.load(checkpoint)
        losses.append(_step(trainer))
        heldout = TeacherStates(trainer.replica, "first", SPANS).measure()
        results = {
            "losses": losses,
            "heldout": heldout["forward_kl"].tolist(),
            "kl": trainer.whole_batch.divergences(STUDENT, "second", SPANS)[0].tolist(),
        }
        found["model bytes"] = sum(p.nbytes for p in trainer._scorables["first"].parameters())
        results["gradient"] = trainer.whole_batch.sketch(
            _scored(trainer), LOSS, exact=True
        ).tolist()
        evict()
        results["export"] = checksum((name, one.cpu()) for name, one in trainer.hf_tensors())
    renew_world()
    return found | {"results": results}


def _step(trainer):
    samples = _scored(trainer)
    trainer.prefetch("first")
    return trainer.whole_batch.step(samples, LOSS, learning_rate=1e-2).loss


def _scored(trainer):
    return [
        replace(
            sample,
            divergence_weights_R=abs(sample.weights_R),
            teacher=name,
            hidden_RD=trainer.whole_batch.read(name, [sample.span], ScoreRequest(hidden=True))[
                0
            ].hidden_RD,
        )
        for name, sample in zip(trainer.config.teachers, SAMPLES, strict=True)
    ]
