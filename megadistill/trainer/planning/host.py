"""Estimates of host memory, per trainer rank and per node."""

import math

from megadistill.config.algorithm import DistillationConfig, RaftConfig
from megadistill.config.distillation import (
    AcceptedTokens,
    CrossEntropyLoss,
    EntropyAwareLoss,
    FullVocabularyLoss,
    JsdLoss,
    TopKLoss,
)
from megadistill.data.images.families import EMBEDDING_CACHE_BYTES
from megadistill.trainer.planning.estimate import (
    GIB,
    PlannedJob,
    cpu_engine_values,
    offloaded_parameters,
    teacher_parameters,
    trainer_memory,
)
from megadistill.trainer.planning.served import cpu_server_memory

TOKEN_BYTES = 128
"""Bytes per token for its ID, log-probs, weights and temporaries (python -m tools.bench scale)."""
GPU_PROCESS_BYTES = 4e9
"""The assumed host memory of the libraries in a process that drives a GPU."""


def batch_memory(job: PlannedJob) -> dict[str, float]:
    """Estimate the host bytes, by part, that a rank of the last pipeline stage holds of a batch.

    Each replica holds its share of the batch, and a packed copy of one micro-batch.
    """
    config = job.config
    lengths = job.lengths
    responses = math.ceil(job.sequences / job.replicas)
    tokens = responses * max(lengths.response, lengths.answer)
    packed = min(tokens, max(config.batch.micro_batch_tokens, lengths.longest))
    # A replica keeps the samples that it gives away, and may receive others. Selections of equal
    # shares differ by about the square root of their size.
    held = tokens * (1 + (job.kept < 1 and job.replicas > 1) / math.sqrt(responses))
    token_bytes = TOKEN_BYTES
    if config.rollout and config.rollout.replay_routing and job.student.mixture:
        token_bytes += 2 * job.student.num_layers * job.student.mixture.top_k
    return {
        "tokens": token_bytes * (held + responses * lengths.prompt),
        "top-K tables": _table_bytes(job) * (held + 2 * packed),
        "teacher states": _state_bytes(job) * (held + 2 * packed),
    }


def _image_memory(job: PlannedJob) -> dict[str, float]:
    """Estimate the outputs that the towers keep, if no image of the run repeats."""
    tokens = job.config.steps * job.config.batch.size / job.replicas * job.lengths.image
    value_bytes = 4 if job.hardware.cores else job.weight_bytes
    kept = min(tokens * job.student.hidden_size * value_bytes, EMBEDDING_CACHE_BYTES)
    return {"image embeddings": job.num_towers * kept} if kept else {}


def host_memory(job: PlannedJob) -> dict[str, float]:
    """Estimate a trainer rank's host memory in bytes, by part."""
    device = trainer_memory(job)
    if job.hardware.cores:
        return device | batch_memory(job) | _image_memory(job)
    weights = job.trained * job.student.num_parameters * job.weight_bytes
    offloaded = job.weight_bytes * offloaded_parameters(job)
    student = {"offloaded student": offloaded} if offloaded else {}
    return batch_memory(job) | {
        **student,
        **_image_memory(job),
        "offloaded teachers": job.weight_bytes * sum(teacher_parameters(job)),
        # A checkpoint is copied to the host, and then written in the background. Resuming needs
        # less, because it reads straight into the GPU's tensors through a small buffer.
        "checkpoint": device["optimizer"] + weights / job.layout.trainer_world,
        "other": GPU_PROCESS_BYTES,
    }


def engine_memory(job: PlannedJob) -> float:
    """Estimate the host bytes of one engine with all its workers."""
    rollout = job.config.rollout
    if rollout is None:
        return 0.0
    if job.hardware.cores:
        weights = cpu_engine_values(job.student) * job.engine_value_bytes
        return weights + rollout.kv_cache_gib * GIB + job.hardware.process_bytes
    # A sleeping engine keeps its weights on the host.
    weights = job.student.num_parameters * job.engine_value_bytes
    return rollout.tp * GPU_PROCESS_BYTES + (rollout.placement == "colocated") * weights


def node_memory(job: PlannedJob) -> float:
    """Estimate the host bytes of the fullest node."""
    rank = sum(host_memory(job).values())
    engine = engine_memory(job)
    servers = server_memory(job)
    return max(
        len(node.trainers) * rank
        + len(node.engines) * engine
        + sum(servers[role.index] for role in node.teachers)
        for node in job.layout.nodes
    )


def server_memory(job: PlannedJob) -> list[float]:
    """Estimate the host bytes of each teacher's server, in index order."""
    return [
        cpu_server_memory(job, name, server)
        if job.hardware.cores
        else server.tp * GPU_PROCESS_BYTES
        for name, server in job.config.teacher_servers
    ]


def host_problems(job: PlannedJob) -> list[str]:
    """Report if a node needs more host memory than the job may use."""
    limit = job.host_limit
    if limit is None or (needed := node_memory(job)) <= limit.num_bytes:
        return []
    return [
        f"A node needs {needed / GIB:.1f} GiB of host memory, but {limit}. Use more memory, or add "
        "trainer nodes."
    ]


def _table_bytes(job: PlannedJob) -> int:
    """Return the bytes of top-K tables per token. An entry is an ID and a log-prob, of 4 each."""
    algorithm = job.config.algorithm
    if isinstance(algorithm, RaftConfig):
        return 8 * algorithm.top_k
    if not isinstance(algorithm, DistillationConfig):
        return 0
    loss = algorithm.loss
    rule = algorithm.tokens
    accepted = rule.size if isinstance(rule, AcceptedTokens) and rule.rule == "greedy" else 0
    teacher = max(accepted, loss.size if isinstance(loss, TopKLoss | EntropyAwareLoss) else 0)
    student = loss.size if isinstance(loss, TopKLoss) else min(accepted, 1)
    at_student_ids = isinstance(loss, TopKLoss) and loss.side == "student"
    sampled = 8 * (teacher + student) + 4 * at_student_ids * student
    tables = [loss for loss in algorithm.fixed_losses().values() if isinstance(loss, TopKLoss)]
    return max([sampled, *(loss.size * (20 if loss.side == "student" else 8) for loss in tables)])


def _state_bytes(job: PlannedJob) -> int:
    """Return the bytes per token of a rank's slice of the teacher's last hidden state."""
    algorithm = job.config.algorithm
    fixed = algorithm.fixed_losses()
    losses = [getattr(algorithm, "loss", None), *(fixed[name] for name in algorithm.fixed_teachers)]
    with_states = FullVocabularyLoss | JsdLoss | CrossEntropyLoss
    if not job.teachers or not any(isinstance(loss, with_states) for loss in losses):
        return 0
    parallel = job.config.parallel
    hidden_size = max(teacher.hidden_size for teacher in job.teachers.values())
    return math.ceil(hidden_size / (parallel.tp * parallel.cp)) * job.weight_bytes
