"""An analytical model of a run's memory and step time.

It counts matmul FLOPs, the bytes that decoding reads, and the bytes that cross links. In comments,
T is the number of tokens and H is the hidden size.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from megadistill.config import RunConfig
from megadistill.config.schema import ParallelConfig, scores_student
from megadistill.convert.families import ModelSpec
from megadistill.launch.layout import Layout
from megadistill.planning.hardware import Hardware
from megadistill.preflight import num_trained

GIB = 2**30
HEAD_BYTES = 1.3e9
"""Bytes for one chunk of logits on a GPU (see `head/vocabulary.py`)."""
ENGINE_BYTES = 4e9
"""GPU memory that vLLM uses besides the weights and the KV cache, in bytes."""
SPLIT_SHARE = 0.97
"""The assumed fraction of throughput left after each doubling of tensor parallelism."""
WAIT_SHARE = 0.92
"""The same for pipeline and context parallelism, where ranks also wait for the longest sequence."""
OPTIMIZER_TRAFFIC = 80
"""Bytes per parameter that an optimizer step reads and writes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lengths:
    """Mean sequence lengths in a step, in tokens."""

    prompt: float
    response: float
    longest: float
    """The maximum response length."""
    answer: float = 0.0
    """The length of the reference answers, if the algorithm trains on them."""
    prefix: float = 0.0
    """The length of the prefix that all prompts share, such as a system prompt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A run together with its hardware and process layout."""

    config: RunConfig
    student: ModelSpec
    teachers: Mapping[str, ModelSpec]
    lengths: Lengths
    hardware: Hardware
    layout: Layout
    kept: float = 1.0
    """The fraction of responses that are trained on."""

    @property
    def specs(self) -> dict[str, ModelSpec]:
        """The spec of every model, by config key."""
        teachers = {f"teachers.{name}": spec for name, spec in self.teachers.items()}
        return {"student": self.student, **teachers}

    @property
    def replicas(self) -> int:
        """The data-parallel size."""
        parallel = self.config.parallel
        return self.layout.trainer_world // (parallel.tp * parallel.pp * parallel.cp)

    @property
    def sequences(self) -> int:
        return self.config.batch.size * self.config.batch.responses

    @property
    def trained(self) -> float:
        """The fraction of the student's parameters that are trainable."""
        return num_trained(self.student, self.config.student.lora) / self.student.num_parameters

    @property
    def keeps_graphs(self) -> bool:
        """Whether a whole step's activations stay in memory until the samples are selected."""
        return getattr(self.config.algorithm, "selection", "") == "kept_graph"

    @property
    def weight_bytes(self) -> int:
        """Bytes per parameter."""
        return 4 if self.config.precision == "fp32" else 2


def step_seconds(job: Job) -> dict[str, float]:
    """Estimate the seconds of each phase of a step.

    With `max_staleness`, rollout time that overlaps other phases is not counted. Neither are
    checkpoints, which are written asynchronously.
    """
    config = job.config
    hardware = job.hardware
    lengths = job.lengths
    algorithm = config.algorithm
    seconds = dict.fromkeys(("rollout", "score", "publish"), 0.0)
    passes: float = 3 if config.student.lora is None else 2  # frozen weights need no gradient
    passes += {"none": 0, "selective": 0.75, "full": 1}[config.parallel.recompute]
    seconds["train"] = _update_s(job)
    if algorithm.longest_answered is not None:
        seconds["train"] += passes * _pass_s(job, job.student, lengths.prompt, lengths.answer)
    if algorithm.needs_rollouts:
        teacher = max(job.teachers.values(), key=lambda spec: spec.num_parameters)
        teacher_prompt = lengths.prompt + algorithm.answers_in_context * lengths.answer
        seconds["rollout"] = _rollout_s(job)
        seconds["score"] = _pass_s(job, teacher, teacher_prompt, lengths.response)
        forward_s = _pass_s(
            job, job.student, lengths.prompt, lengths.response, alone=job.keeps_graphs
        )
        if scores_student(config):
            seconds["score"] += forward_s
            if job.keeps_graphs:  # the backward pass reuses the scoring forward pass
                passes -= 1
        seconds["train"] += job.kept * passes * forward_s
        rate = hardware.storage if config.publishes_files or hardware.cores else hardware.network
        lora = config.student.lora
        published = float(job.student.num_parameters)
        if lora is not None and lora.publish == "adapter":
            published *= job.trained
        seconds["publish"] = published * job.weight_bytes / rate
    if config.rollout and config.rollout.max_staleness:
        seconds["rollout"] = max(0.0, seconds["rollout"] - seconds["score"] - seconds["train"])
    return seconds


def forward_flops(spec: ModelSpec, tokens: float, rows: float) -> float:
    """Count the forward FLOPs of one sequence.

    These are two per weight and token, the LM head on only `rows` positions, and causal attention.
    """
    head = spec.vocab_size * spec.hidden_size
    body: float = spec.num_parameters - (1 if spec.tied_embeddings else 2) * head
    if spec.mixture:
        body -= expert_parameters(spec) * (1 - spec.mixture.top_k / spec.mixture.num_experts)
    attention = 2 * spec.num_layers * spec.num_heads * spec.head_dim * tokens**2
    return 2 * (body * tokens + head * rows) + attention


def expert_parameters(spec: ModelSpec) -> int:
    """Count the parameters of all experts of an MoE model, or return 0 for a dense model."""
    if spec.mixture is None:
        return 0
    units = spec.mixture.num_experts * spec.mixture.ffn_size
    return 3 * spec.num_layers * spec.hidden_size * units


def _local_parameters(spec: ModelSpec, parallel: ParallelConfig) -> float:
    """Count the parameters on one trainer rank. Tensor parallelism does not split experts."""
    experts = expert_parameters(spec)
    return ((spec.num_parameters - experts) / parallel.tp + experts / parallel.ep) / parallel.pp


def _pass_s(
    job: Job, spec: ModelSpec, prompt: float, response: float, *, alone: bool = False
) -> float:
    """Estimate the seconds of one forward pass over the step's sequences.

    With `alone`, every sequence has its own micro-batch.
    """
    parallel = job.config.parallel
    hardware = job.hardware
    tokens = prompt + response
    # The replica that gets the longest response has at least that much work.
    longest = (prompt + max(response, job.lengths.longest)) / tokens
    load = max(job.sequences / job.replicas, longest)
    model_ranks = parallel.tp * parallel.pp * parallel.cp
    saved = 0 if alone else _shared_tokens(job, prompt, response) * forward_flops(spec, 1, 0)
    flops = load * (forward_flops(spec, tokens, response) - saved) / model_ranks
    waiting = math.pow(WAIT_SHARE, math.log2(parallel.pp * parallel.cp))
    speed = hardware.pass_share * math.pow(SPLIT_SHARE, math.log2(parallel.tp)) * waiting
    matmul_s = flops / (speed * hardware.flops * _trainer_cores(job))
    batches = max(1, math.ceil(load * tokens / job.config.batch.micro_batch_tokens))
    bubble = (batches + parallel.pp - 1) / batches
    # Each layer all-reduces [T, H] twice per pass. Context parallelism also moves keys and values.
    layers = spec.num_layers / parallel.pp
    rank_tokens = load * tokens / parallel.cp
    reduced = 4 * (parallel.tp - 1) / parallel.tp * spec.hidden_size
    keys = 2 * (parallel.cp - 1) * spec.num_kv_heads * spec.head_dim / parallel.tp
    moved_bytes = layers * rank_tokens * (reduced + keys) * job.weight_bytes
    return (matmul_s + moved_bytes / hardware.node_link) * bubble


def _shared_tokens(job: Job, prompt: float, response: float) -> float:
    """Estimate how many tokens per sequence are saved by sharing prefixes within a micro-batch."""
    batch = job.config.batch
    prefix = min(job.lengths.prefix, prompt)
    if not batch.share_prefixes or job.config.parallel.cp > 1:
        return 0.0
    fitting = batch.micro_batch_tokens // (prompt + response)
    together = max(1, min(job.sequences / job.replicas, fitting))
    return prompt - prefix / together - (prompt - prefix) / min(batch.responses, together)


def _update_s(job: Job) -> float:
    """Estimate the seconds to reduce fp32 gradients, update a shard and all-gather the weights."""
    parallel = job.config.parallel
    hardware = job.hardware
    parameters = job.trained * _local_parameters(job.student, parallel)
    shards = job.replicas * parallel.cp
    one_node = job.layout.trainer_world <= max(len(node.trainers) for node in job.layout.nodes)
    link = hardware.node_link if one_node else hardware.network
    moved_bytes = (4 + job.weight_bytes) * parameters * (shards - 1) / shards
    return moved_bytes / link + OPTIMIZER_TRAFFIC * parameters / shards / hardware.bandwidth


def _rollout_s(job: Job) -> float:
    """Estimate the seconds of prefill and decoding.

    Each decoding step reads the weights and the KV caches of the running sequences. The longest
    sequences finish alone.
    """
    rollout = job.config.rollout
    spec = job.student
    hardware = job.hardware
    lengths = job.lengths
    assert rollout is not None
    width = _engine_width(job)
    per_engine = math.ceil(job.sequences / rollout.engines)
    context = lengths.prompt + lengths.response / 2
    concurrent = max(1, min(per_engine, rollout.max_num_seqs, int(cache_tokens(job) / context)))
    flops = hardware.flops * hardware.pass_share * width
    bandwidth = hardware.bandwidth * hardware.decode_share * width

    fixed_s = hardware.decode_s + (rollout.tp > 1) * 2 * spec.num_layers * hardware.reduce_s

    def decode_s(count: int) -> float:
        weights: float = spec.num_parameters
        if spec.mixture:  # experts that no token is routed to are not read
            active = min(1, count * spec.mixture.top_k / spec.mixture.num_experts)
            weights -= expert_parameters(spec) * (1 - active)
        read_bytes = weights * job.weight_bytes + count * context * cache_bytes(job)
        return fixed_s + read_bytes / bandwidth + count * forward_flops(spec, 1, 1) / flops

    prefill_s = per_engine * forward_flops(spec, lengths.prompt, 1) / flops
    decoding_s = per_engine / concurrent * lengths.response * decode_s(concurrent)
    return prefill_s + decoding_s + (lengths.longest - lengths.response) * decode_s(1)


def cache_bytes(job: Job) -> int:
    """Return the KV cache bytes per token over all layers. Each GPU holds at least one KV head."""
    spec = job.student
    rollout = job.config.rollout
    assert rollout is not None
    heads = max(spec.num_kv_heads, rollout.tp)
    return 2 * spec.num_layers * heads * spec.head_dim * job.weight_bytes


def cache_tokens(job: Job) -> float:
    """Return an engine's KV cache capacity in tokens, negative if the weights do not fit."""
    rollout = job.config.rollout
    assert rollout is not None
    if job.hardware.cores:
        return rollout.kv_cache_gib * GIB / cache_bytes(job)
    available = rollout.tp * (rollout.memory_fraction * job.hardware.memory - ENGINE_BYTES)
    return (available - job.student.num_parameters * job.weight_bytes) / cache_bytes(job)


def trainer_memory(job: Job) -> dict[str, float]:
    """Estimate a trainer rank's memory in bytes, by part, on the fullest (first) pipeline stage."""
    config = job.config
    spec = job.student
    parallel = config.parallel
    parameters = _local_parameters(spec, parallel)
    teachers = {model.path: job.teachers[name] for name, model in config.teachers.items()}
    if config.student.lora is not None:
        teachers.pop(config.student.path, None)  # it is the student with its adapters disabled
    sizes = [_local_parameters(teacher, parallel) for teacher in teachers.values()]
    # A GPU holds one teacher at a time. The others are offloaded to host memory.
    teacher_parameters = sum(sizes) if job.hardware.cores else max(sizes, default=0)
    lengths = job.lengths
    batch_tokens = (
        job.sequences / job.replicas * (lengths.prompt + max(lengths.response, lengths.answer))
    )
    if not job.keeps_graphs:
        batch_tokens = min(batch_tokens, config.batch.micro_batch_tokens)
    tokens = max(lengths.prompt + lengths.longest, batch_tokens)
    return {
        "weights": job.weight_bytes * parameters,
        "gradients": 4 * job.trained * parameters,
        "optimizer": 12 * job.trained * spec.num_parameters / job.layout.trainer_world,
        "teacher": job.weight_bytes * teacher_parameters,
        "activations": tokens / parallel.cp * _activation_bytes(job),
        "head": HEAD_BYTES if not job.hardware.cores else HEAD_BYTES / 12,
        "other": job.hardware.process_bytes,
    }


def _activation_bytes(job: Job) -> float:
    """Estimate the activation bytes per token: the inputs of norms, matmuls and attention.

    The first pipeline stage holds as many micro-batches as there are stages, so all layers count.
    """
    spec = job.student
    parallel = job.config.parallel
    sequence_shards = 1 if not parallel.sequence_parallel else parallel.tp
    heads = spec.head_dim * (2 * spec.num_heads + 2 * spec.num_kv_heads)
    width = spec.ffn_size
    if spec.mixture is not None:  # each token passes through several experts
        width += spec.mixture.top_k * spec.mixture.ffn_size
    layer = 4 * spec.hidden_size / sequence_shards + (heads + 3 * width) / parallel.tp
    stored = {
        "none": layer,
        "selective": layer - 3 * width / parallel.tp,
        "full": spec.hidden_size / sequence_shards,
    }[parallel.recompute]
    return job.weight_bytes * (spec.num_layers * stored + layer)


def _trainer_cores(job: Job) -> float:
    """Return the number of CPU cores per trainer rank, or 1 on GPUs."""
    if not (cores := job.hardware.cores * len(job.layout.nodes)):
        return 1
    return min(job.config.parallel.threads or cores, cores / job.layout.trainer_world)


def _engine_width(job: Job) -> float:
    """Return the number of GPUs or CPU cores per engine."""
    rollout = job.config.rollout
    assert rollout is not None
    if not (cores := job.hardware.cores * len(job.layout.nodes)):
        return rollout.tp
    return min(rollout.threads or cores, cores / rollout.engines)
