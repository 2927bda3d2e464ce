"""Loading of a run's models on this rank. A model with several names is loaded only once."""

import math
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import torch

from megadistill.config.schema import MAX_COPIES, ModelConfig, Precision, RunConfig, TeacherConfig
from megadistill.data.batching.packing import PackingRules
from megadistill.data.images.processing import image_processor
from megadistill.launch.rundir import RunDir
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.parallel_checks import FP8_MULTIPLE
from megadistill.models.architectures.shapes import check_lora
from megadistill.models.embedding_rows import scoring_teacher
from megadistill.models.megatron.layers.adapters import add_adapters
from megadistill.models.megatron.layers.fp8 import BLOCK, RECIPES
from megadistill.models.megatron.layers.images import add_tower
from megadistill.models.megatron.layers.model import build_model, check_model, load_hf
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.scoring import Scorable
from megadistill.models.megatron.world import World
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_model_weights

CP_MULTIPLE = 1024
"""With context parallelism on GPUs, sequences are padded to a multiple of this."""


def precision_of(config: RunConfig, model: ModelConfig) -> Precision:
    """Return the model's own precision if it sets one, and otherwise the run's."""
    return model.precision or config.precision


def spec_of(config: RunConfig, model: ModelConfig) -> ModelSpec:
    """Return the model's architecture at this run's context length."""
    return read_spec(_directory(config, model)).for_context(config.context)


def checked_specs(config: RunConfig, device: torch.device) -> list[ModelSpec]:
    """Return the specs of student and teachers, after checking that the layout fits each."""
    specs = []
    teachers = {f"teachers.{name}": model for name, model in config.trainer_teachers.items()}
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
    """Load the initial student, add adapters if it trains them, and return it with its spec."""
    student, spec = _load(config, config.student, vocab_size, world)
    if (lora := config.student.lora) is not None:
        check_lora(spec, lora.modules, config.parallel.tp, config.parallel.pp)
        spec = add_adapters(student.model, spec, lora, config.seed, world)
    return student, spec


def load_teachers(
    config: RunConfig, student: Scorable, offloader: TeacherOffloader
) -> dict[str, Scorable]:
    """Load the teachers by name. Frozen ones with the same files and precision share one model.

    With LoRA, a teacher that has the student's files is the student with its adapters disabled. If
    it is a moving average, it has a copy of the adapters instead.
    """

    def load(name: str, model: TeacherConfig) -> Scorable:
        teacher, _ = _load(config, model, student.vocab_size, student.world)
        teacher.model.requires_grad_(False)
        offloader.park(name, teacher.model)
        return teacher

    loaded: dict[tuple[Path, Precision], Scorable] = {}
    if config.student.lora is not None:
        loaded[_identity(config, config.student)] = replace(student, adapted=False)
    teachers: dict[str, Scorable] = {}
    for name, model in config.trainer_teachers.items():
        if model.ema_rate is not None:
            teachers[name] = _copy_adapters(student) if config.student.lora else load(name, model)
            continue
        key = _identity(config, model)
        if key not in loaded:
            loaded[key] = load(name, model)
        teachers[name] = loaded[key]
        if model.tokenizer == "own":
            teachers[name] = replace(loaded[key], vocab_size=spec_of(config, model).vocab_size)
    return teachers


def weights_gib(scorables: Iterable[Scorable]) -> tuple[float, float]:
    """Return the size of this rank's weights in GiB, with and without sharing between models."""
    distinct = {id(scorable): scorable for scorable in scorables}.values()
    used = [parameter for scorable in distinct for parameter in scorable.parameters()]
    shared_gib = sum(parameter.nbytes for parameter in set(used)) / 2**30
    unshared_gib = sum(parameter.nbytes for parameter in used) / 2**30
    return shared_gib, unshared_gib


def _copy_adapters(student: Scorable) -> Scorable:
    named = student.model.named_parameters()
    return replace(
        student, adapters={name: p.detach().clone() for name, p in named if p.requires_grad}
    )


def _directory(config: RunConfig, model: ModelConfig) -> Path:
    if isinstance(model, TeacherConfig):
        return scoring_teacher(config, model)
    return resolve_model(model.path)


def _identity(config: RunConfig, model: ModelConfig) -> tuple[Path, Precision]:
    return _directory(config, model).resolve(), precision_of(config, model)


def _load(
    config: RunConfig, model: ModelConfig, vocab_size: int, world: World
) -> tuple[Scorable, ModelSpec]:
    directory = _directory(config, model)
    check_model_weights(directory, resuming=bool(RunDir.of(config).whole_checkpoints()))
    spec = spec_of(config, model)
    built = build_model(spec, config.parallel, precision_of(config, model), world)
    load_hf(built, spec, directory, config.parallel, world)
    if max_tokens := config.data.max_image_tokens:
        # Every model reads the student's image tokens, and so needs the pixels that they stand for.
        processor = image_processor(_directory(config, config.student), max_tokens)
        add_tower(built, directory, processor, world)
    scorable = Scorable(
        model=built, vocab_size=vocab_size, world=world, backend=config.head, soft_cap=spec.soft_cap
    )
    return scorable, spec


def packing_rules(config: RunConfig, specs: Iterable[ModelSpec], world: World) -> PackingRules:
    """Return the constraints that the run's layout, precisions and models put on micro-batches.

    A recurrent layer scans every copy of a shared prefix, so the copies then count in full.
    """
    parallel = config.parallel
    multiple = parallel.tp if parallel.sequence_parallel else 1
    models = [config.student, *config.trainer_teachers.values()]
    precisions = {precision_of(config, model) for model in models}
    if "fp8_blockwise" in precisions and parallel.sequence_parallel:
        # Transformer Engine gathers the sequence in FP8 only if each rank holds whole blocks.
        multiple *= BLOCK
    elif precisions & RECIPES.keys():
        multiple *= FP8_MULTIPLE
    if parallel.cp > 1 and world.device.type == "cuda":
        # cuDNN builds a new attention plan for every distinct length of an unpacked sequence.
        multiple = math.lcm(multiple, CP_MULTIPLE // (2 * parallel.cp))
    return PackingRules(
        max_tokens=config.batch.micro_batch_tokens,
        multiple=multiple,
        cp=parallel.cp,
        cp_rank=world.groups.cp.rank(),
        share_prefixes=config.batch.share_prefixes,
        max_copies=1 if any(spec.recurrent for spec in specs) else MAX_COPIES,
    )
