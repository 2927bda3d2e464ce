"""Chooses from the GPUs' free memory what stays on them between the phases of a step."""

import logging

from megadistill.config import RunConfig
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.launch.layout import Layout
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.crowding import crowded_file, note_residency
from megadistill.models.architectures.families import read_spec
from megadistill.models.megatron.world import World
from megadistill.models.resolve import resolve_model
from megadistill.trainer.parts import shares_gpus
from megadistill.trainer.planning.estimate import GIB, PlannedJob, resident_needs
from megadistill.trainer.planning.hardware import H100
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.towers import TowerSize
from megadistill.types import Residency

log = logging.getLogger(__name__)

DESCRIPTIONS: dict[Residency, str] = {
    "all": "everything stays on the GPU",
    "weights": "all weights stay on the GPU, and the KV cache takes turns with the activations",
    "none": "the models take turns on the GPU",
}


def choose_residency(
    run: RunDir, config: RunConfig, engines: EnginePool | None, world: World
) -> Residency:
    """Return the most that fits, and leave rank 0's colocated `engines` in that state.

    Must be called on all ranks, while the engines are awake and before any model is loaded.
    """
    if world.device.type != "cuda":
        return "all"
    needs = resident_needs(_worst_case(config, world.size))
    free = world.free_bytes()
    if config.student.offload or (world.rank == 0 and crowded_file(run).exists()):
        free = 0
    free = without_cache = world.least(free)
    if shares_gpus(config) and needs.held <= free < needs.peak:
        if engines is not None:
            engines.sleep("keep")
        world.await_first()
        without_cache = world.least(world.free_bytes())
    residency = needs.residency(free, without_cache)
    if engines is not None and residency == "none":
        engines.sleep()
    world.await_first()
    if world.rank == 0:
        note_residency(run, keeps_more=residency != "none")
        log.info(
            "GPU memory: %s (a trainer may need %.1f GiB for all its models and activations, "
            "and can use %.1f GiB)",
            DESCRIPTIONS[residency],
            needs.peak / GIB,
            without_cache / GIB,
        )
    return residency


def _worst_case(config: RunConfig, num_trainers: int) -> PlannedJob:
    """Describe the run as if every sequence filled the context."""
    student = resolve_model(config.student.path)
    teachers = config.trainer_teachers.items()
    return PlannedJob(
        config=config,
        student=read_spec(student),
        teachers={name: read_spec(resolve_model(model.path)) for name, model in teachers},
        lengths=Lengths(prompt=0, response=config.context, longest=config.context),
        hardware=H100,  # Only its allowance for libraries and fragmentation is used.
        layout=Layout(trainer_world=num_trainers, nodes=()),
        tower=TowerSize.of(student) if config.data.max_image_tokens else TowerSize(),
    )
