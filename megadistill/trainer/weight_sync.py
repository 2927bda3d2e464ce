"""The weight sync phase: send the student's weights to the rollout engines."""

import time

from megadistill.algorithms import Mopd
from megadistill.inference.rollout.protocol import FIRST_TEACHER_VERSION
from megadistill.inference.weight_sync.files import publish_adapter, publish_files, published_at
from megadistill.models.resolve import resolve_model
from megadistill.trainer.parts import TrainerParts, make_room, shares_gpus


def sync_weights(parts: TrainerParts, steps_taken: int) -> dict[str, float]:
    """Send the student to the engines if a weight sync is due, and return its metrics.

    With asynchronous rollouts the engines sample `rollout.max_staleness` steps ahead, so they
    need new weights only that often, unless they sample continuously. They need none while every
    branch is in its warmup on fixed answers.

    Must be called on all ranks.
    """
    return send_student(parts, steps_taken) if is_sync_due(parts, steps_taken) else {}


def is_sync_due(parts: TrainerParts, steps_taken: int) -> bool:
    """Return whether the engines need new weights after this many steps."""
    rollout = parts.config.rollout
    if rollout is None or steps_taken % rollout.sync_every:
        return False
    return not are_idle(parts, steps_taken)


def are_idle(parts: TrainerParts, steps_taken: int) -> bool:
    """Return whether the engines have not had anything to sample yet, after this many steps."""
    algorithm = parts.algorithm
    rollout = parts.config.rollout
    if rollout is None or not isinstance(algorithm, Mopd):
        return False
    step = steps_taken + rollout.max_staleness
    sampling = (name for name, branch in algorithm.branches.items() if branch.samples)
    return all(algorithm.is_warming_up(name, step) for name in sampling)


def is_last_idle_step(parts: TrainerParts, steps_taken: int) -> bool:
    """Return whether the engines begin to work after the next step, which ends the warmup."""
    return are_idle(parts, steps_taken) and not are_idle(parts, steps_taken + 1)


def wakes_engines(parts: TrainerParts, step: int) -> bool:
    """Return whether colocated engines take over the GPUs before `step` is scored."""
    config = parts.config
    return shares_gpus(config) and config.algorithm.needs_rollouts and not are_idle(parts, step)


def send_student(parts: TrainerParts, version: int) -> dict[str, float]:
    """Send the student's weights to the engines, and return metrics on rank 0.

    A round of sampling ends first, but continuously sampled rollouts stay in flight. The engines
    confirm the version and the checksum. This does nothing in a run without engines, or in one that
    trains on reference answers, whose engines only ever sample from the initial student.

    Must be called on all ranks.
    """
    config = parts.config
    metrics: dict[str, float] = {}
    if config.rollout is None or not config.algorithm.needs_rollouts:
        return metrics
    make_room(parts)
    student = config.student
    adapter_only = student.lora is not None and student.lora.weight_sync == "adapter"
    tensors = parts.trainer.adapter_tensors() if adapter_only else parts.trainer.hf_tensors()
    if parts.sampler is None:
        # Iterating runs this rank's side of the gathers.
        for _ in tensors:
            raise AssertionError("only rank 0 receives tensors")
    else:
        parts.sampler.wait_for_round()
        if adapter_only and parts.sampler.version >= FIRST_TEACHER_VERSION:
            # The adapter applies to the initial student, but the engines hold a teacher.
            parts.sampler.publish(0, published_at(resolve_model(student.path)))
        start = time.perf_counter()
        if adapter_only or config.publishes_files:
            if adapter_only:
                files = publish_adapter(tensors, parts.run.weights, version, student)
            else:
                files = publish_files(tensors, parts.run.weights, version)
            parts.sampler.publish(version, files)
            num_bytes = files.num_bytes
        else:
            num_bytes = parts.sampler.stream(version, tensors).num_bytes
        seconds = time.perf_counter() - start
        metrics = {"publish/gb": num_bytes / 1e9, "publish/gb_per_s": num_bytes / 1e9 / seconds}
    parts.trainer.barrier()
    return metrics
