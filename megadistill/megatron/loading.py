"""The models of a run on this rank: each is in memory once, under however many names."""

import math
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import torch

from megadistill.config.schema import ModelConfig, Precision, RunConfig
from megadistill.convert.families import ModelSpec, read_spec
from megadistill.data.packing import PackingRules
from megadistill.megatron.layers.adapters import add_adapters
from megadistill.megatron.layers.fp8 import BLOCK, RECIPES
from megadistill.megatron.layers.model import build_model, check_model, load_hf
from megadistill.megatron.offload import TeacherOffloader
from megadistill.megatron.scoring import Scorable
from megadistill.megatron.world import World
from megadistill.resolve import resolve

FP8_MULTIPLE = 16
"""Transformer Engine's fp8 products want lengths that this divides."""
CP_MULTIPLE = 1024
"""Of the lengths of sequences that context-parallel GPUs share."""


def precision_of(config: RunConfig, model: ModelConfig) -> Precision:
    """The model's own precision, or the run's."""
    return model.precision or config.precision


def spec_of(config: RunConfig, model: ModelConfig) -> ModelSpec:
    """The shape of a model in this run."""
    return read_spec(resolve("model", model.path)).for_context(config.context)


def checked_specs(config: RunConfig, device: torch.device) -> list[ModelSpec]:
    """The shapes of student and teachers; all are cut by the one layout of this world."""
    specs = []
    teachers = {f"teachers.{name}": model for name, model in config.teachers.items()}
    for key, model in {"student": config.student, **teachers}.items():
        specs.append(spec_of(config, model))
        try:
            check_model(specs[-1], config.parallel, precision_of(config, model), device)
        except ValueError as error:
            raise ValueError(
                f"{key}: {model.path}: {error} (student and teachers share one layout)"
            ) from error
    return specs


def load_student(config: RunConfig, vocab_size: int, world: World) -> tuple[Scorable, ModelSpec]:
    """The student as it starts, with adapters where it trains them, and its shape."""
    student, spec = _load(config, config.student, vocab_size, world)
    if (lora := config.student.lora) is not None:
        if spec.fused_projections and config.parallel.tp > 1:
            raise ValueError(
                f"parallel.tp: found {config.parallel.tp}, expected 1 with student.lora: a {spec.family} "
                "model holds several projections in one tensor, whose adapters are not cut among ranks"
            )
        spec = add_adapters(student.model, spec, lora, config.seed, world)
    return student, spec


def load_teachers(
    config: RunConfig, student: Scorable, offloader: TeacherOffloader
) -> dict[str, Scorable]:
    """Frozen models by name; names with the same files and precision share one.

    Where the student trains adapters, a teacher with its files is the student without them.
    """
    loaded: dict[tuple[Path, Precision], Scorable] = {}
    if config.student.lora is not None:
        loaded[_identity(config, config.student)] = replace(student, adapted=False)
    teachers: dict[str, Scorable] = {}
    for name, model in config.teachers.items():
        key = _identity(config, model)
        if key not in loaded:
            loaded[key], _ = _load(config, model, student.vocab_size, student.world)
            loaded[key].model.requires_grad_(False)
            offloader.park(name, loaded[key].model)
        teachers[name] = loaded[key]
    return teachers


def weights_gib(scorables: Iterable[Scorable]) -> tuple[float, float]:
    """What this rank's weights take, and what they would if no model shared another's."""
    distinct = {id(scorable): scorable for scorable in scorables}.values()
    used = [parameter for scorable in distinct for parameter in scorable.parameters()]
    together, apart = (sum(p.nbytes for p in held) / 2**30 for held in (set(used), used))
    return together, apart


def _identity(config: RunConfig, model: ModelConfig) -> tuple[Path, Precision]:
    return resolve("model", model.path).resolve(), precision_of(config, model)


def _load(
    config: RunConfig, model: ModelConfig, vocab_size: int, world: World
) -> tuple[Scorable, ModelSpec]:
    spec = spec_of(config, model)
    built = build_model(spec, config.parallel, precision_of(config, model), world)
    load_hf(built, spec, resolve("model", model.path), config.parallel, world)
    scorable = Scorable(model=built, vocab_size=vocab_size, world=world, backend=config.head)
    return scorable, spec


def packing_rules(config: RunConfig, world: World) -> PackingRules:
    """What the run's layout and precisions ask of micro-batches."""
    parallel = config.parallel
    multiple = parallel.tp if parallel.sequence_parallel else 1
    models = [config.student, *config.teachers.values()]
    precisions = {precision_of(config, model) for model in models}
    if "fp8_blockwise" in precisions and parallel.sequence_parallel:
        # Transformer Engine gathers the sequence in FP8 only if each rank holds whole blocks.
        multiple *= BLOCK
    elif precisions & RECIPES.keys():
        multiple *= FP8_MULTIPLE
    if parallel.cp > 1 and world.device.type == "cuda":
        # cuDNN plans its attention anew for every length of a sequence that is not packed.
        multiple = math.lcm(multiple, CP_MULTIPLE // (2 * parallel.cp))
    return PackingRules(
        max_tokens=config.batch.micro_batch_tokens,
        multiple=multiple,
        cp=parallel.cp,
        cp_rank=world.groups.cp.rank(),
        share_prefixes=config.batch.share_prefixes,
    )
