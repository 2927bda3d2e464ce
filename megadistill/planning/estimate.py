"""Memory and seconds of a run by arithmetic: products, bytes that are read to decode, bytes over links.

Symbols of the comments: P parameters, L layers, H hidden size, T tokens.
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
"""Logits of one chunk on a GPU (`head/vocabulary.py`)."""
ENGINE_BYTES = 4e9
"""What vLLM takes of a GPU beside weights and cache."""
SPLIT_SHARE, WAIT_SHARE = 0.97, 0.92
"""Of the speed that stays when products are cut in half once more by tensor parallelism; by pipeline or
context parallelism, where ranks wait for the longest sequence, too (assumed)."""
OPTIMIZER_TRAFFIC = 80
"""Bytes a parameter that an optimizer step reads and writes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lengths:
    """Tokens of the sequences of a step, on average; of a response also the most."""

    prompt: float
    response: float
    longest: float
    answer: float = 0.0
    """Of the reference answers, where they are trained on."""
    prefix: float = 0.0
    """That all prompts begin with, such as a system prompt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A run, and where it goes."""

    config: RunConfig
    student: ModelSpec
    teachers: Mapping[str, ModelSpec]
    lengths: Lengths
    hardware: Hardware
    layout: Layout
    kept: float = 1.0
    """Share of the responses that is trained on."""

    @property
    def specs(self) -> dict[str, ModelSpec]:
        """Of all models, by the keys of the configuration."""
        teachers = {f"teachers.{name}": spec for name, spec in self.teachers.items()}
        return {"student": self.student, **teachers}

    @property
    def replicas(self) -> int:
        """Data-parallel size."""
        parallel = self.config.parallel
        return self.layout.trainer_world // (parallel.tp * parallel.pp * parallel.cp)

    @property
    def sequences(self) -> int:
        return self.config.batch.size * self.config.batch.responses

    @property
    def trained(self) -> float:
        """Share of the student's parameters that has gradients."""
        return num_trained(self.student, self.config.student.lora) / self.student.num_parameters

    @property
    def keeps_graphs(self) -> bool:
        """Whether a whole step's activations wait for the choice of samples."""
        return getattr(self.config.algorithm, "selection", "") == "kept_graph"

    @property
    def weight_bytes(self) -> int:
        """Of one parameter."""
        return 4 if self.config.precision == "fp32" else 2


def step_seconds(job: Job) -> dict[str, float]:
    """Phase -> seconds of a step.

    With `max_staleness` the rollouts that the rest hides are left out; checkpoints are written meanwhile.
    """
    config, hardware = job.config, job.hardware
    lengths, algorithm = job.lengths, config.algorithm
    found = dict.fromkeys(("rollout", "score", "publish"), 0.0)
    passes: float = 3 if config.student.lora is None else 2  # frozen weights need no gradient
    passes += {"none": 0, "selective": 0.75, "full": 1}[config.parallel.recompute]
    found["train"] = _update_s(job)
    if algorithm.longest_answered is not None:
        found["train"] += passes * _pass_s(job, job.student, lengths.prompt, lengths.answer)
    if algorithm.needs_rollouts:
        teacher = max(job.teachers.values(), key=lambda spec: spec.num_parameters)
        shown = lengths.prompt + algorithm.answers_in_context * lengths.answer
        found["rollout"] = _rollout_s(job)
        found["score"] = _pass_s(job, teacher, shown, lengths.response)
        read = lengths.prompt, lengths.response
        forward_s = _pass_s(job, job.student, *read, alone=job.keeps_graphs)
        if scores_student(config):
            found["score"] += forward_s
            if job.keeps_graphs:  # the step goes back through that forward
                passes -= 1
        found["train"] += job.kept * passes * forward_s
        rate = hardware.storage if config.publishes_files or hardware.cores else hardware.network
        lora, published = config.student.lora, float(job.student.num_parameters)
        if lora is not None and lora.publish == "adapter":
            published *= job.trained
        found["publish"] = published * job.weight_bytes / rate
    if config.rollout and config.rollout.max_staleness:
        found["rollout"] = max(0.0, found["rollout"] - found["score"] - found["train"])
    return found


def forward_flops(spec: ModelSpec, tokens: float, rows: float) -> float:
    """Of one sequence: 2 a weight and token, the head on `rows` alone, and causal attention."""
    head = spec.vocab_size * spec.hidden_size
    body: float = spec.num_parameters - (1 if spec.tied_embeddings else 2) * head
    if spec.mixture:
        body -= expert_parameters(spec) * (1 - spec.mixture.top_k / spec.mixture.num_experts)
    attention = 2 * spec.num_layers * spec.num_heads * spec.head_dim * tokens**2
    return 2 * (body * tokens + head * rows) + attention


def expert_parameters(spec: ModelSpec) -> int:
    """Of all experts of a mixture."""
    if spec.mixture is None:
        return 0
    units = spec.mixture.num_experts * spec.mixture.ffn_size
    return 3 * spec.num_layers * spec.hidden_size * units


def _own_parameters(spec: ModelSpec, parallel: ParallelConfig) -> float:
    """Of one trainer, on which an expert is whole."""
    experts = expert_parameters(spec)
    return ((spec.num_parameters - experts) / parallel.tp + experts / parallel.ep) / parallel.pp


def _pass_s(
    job: Job, spec: ModelSpec, prompt: float, response: float, *, alone: bool = False
) -> float:
    """Seconds of one forward pass over the step's sequences; `alone`: each in a micro-batch of its own."""
    parallel, hardware = job.config.parallel, job.hardware
    tokens = prompt + response
    # The replica with the longest response has at least that.
    longest = (prompt + max(response, job.lengths.longest)) / tokens
    load = max(job.sequences / job.replicas, longest)
    model_ranks = parallel.tp * parallel.pp * parallel.cp
    saved = 0 if alone else _shared_tokens(job, prompt, response) * forward_flops(spec, 1, 0)
    flops = load * (forward_flops(spec, tokens, response) - saved) / model_ranks
    waiting = math.pow(WAIT_SHARE, math.log2(parallel.pp * parallel.cp))
    speed = hardware.pass_share * math.pow(SPLIT_SHARE, math.log2(parallel.tp)) * waiting
    product_s = flops / (speed * hardware.flops * _trainer_cores(job))
    batches = max(1, math.ceil(load * tokens / job.config.batch.micro_batch_tokens))
    bubble = (batches + parallel.pp - 1) / batches
    # Two all-reduces of [T, H] a layer and pass, and with context parallelism the keys and values.
    layers, rank_tokens = spec.num_layers / parallel.pp, load * tokens / parallel.cp
    reduced = 4 * (parallel.tp - 1) / parallel.tp * spec.hidden_size
    keys = 2 * (parallel.cp - 1) * spec.num_kv_heads * spec.head_dim / parallel.tp
    moved = layers * rank_tokens * (reduced + keys) * job.weight_bytes
    return (product_s + moved / hardware.node_link) * bubble


def _shared_tokens(job: Job, prompt: float, response: float) -> float:
    """Of a sequence's, on average, those that another of its micro-batch has computed for it."""
    batch, prefix = job.config.batch, min(job.lengths.prefix, prompt)
    if not batch.share_prefixes or job.config.parallel.cp > 1:
        return 0.0
    fitting = batch.micro_batch_tokens // (prompt + response)
    together = max(1, min(job.sequences / job.replicas, fitting))
    return prompt - prefix / together - (prompt - prefix) / min(batch.responses, together)


def _update_s(job: Job) -> float:
    """Gradients are summed in fp32, the optimizer changes its shard, and weights are gathered."""
    parallel, hardware = job.config.parallel, job.hardware
    own = job.trained * _own_parameters(job.student, parallel)
    sharers = job.replicas * parallel.cp
    within = job.layout.trainer_world <= max(len(node.trainers) for node in job.layout.nodes)
    link = hardware.node_link if within else hardware.network
    moved = (4 + job.weight_bytes) * own * (sharers - 1) / sharers
    return moved / link + OPTIMIZER_TRAFFIC * own / sharers / hardware.bandwidth


def _rollout_s(job: Job) -> float:
    """Prompts are read, then each step of an engine reads its weights and the caches of what it decodes.

    The last sequences run alone.
    """
    rollout, spec, hardware, lengths = job.config.rollout, job.student, job.hardware, job.lengths
    assert rollout is not None
    width = _engine_width(job)
    own = math.ceil(job.sequences / rollout.engines)
    context = lengths.prompt + lengths.response / 2
    together = max(1, min(own, rollout.max_num_seqs, int(cache_tokens(job) / context)))
    flops = hardware.flops * hardware.pass_share * width
    bandwidth = hardware.bandwidth * hardware.decode_share * width

    fixed_s = hardware.decode_s + (rollout.tp > 1) * 2 * spec.num_layers * hardware.reduce_s

    def decode_s(count: int) -> float:
        weights: float = spec.num_parameters
        if spec.mixture:  # those that no token chooses are not read
            chosen = min(1, count * spec.mixture.top_k / spec.mixture.num_experts)
            weights -= expert_parameters(spec) * (1 - chosen)
        read = weights * job.weight_bytes + count * context * cache_bytes(job)
        return fixed_s + read / bandwidth + count * forward_flops(spec, 1, 1) / flops

    prefill_s = own * forward_flops(spec, lengths.prompt, 1) / flops
    decoding_s = own / together * lengths.response * decode_s(together)
    return prefill_s + decoding_s + (lengths.longest - lengths.response) * decode_s(1)


def cache_bytes(job: Job) -> int:
    """Of a token's keys and values in an engine, over all layers; each of its GPUs has at least one head."""
    spec, rollout = job.student, job.config.rollout
    assert rollout is not None
    heads = max(spec.num_kv_heads, rollout.tp)
    return 2 * spec.num_layers * heads * spec.head_dim * job.weight_bytes


def cache_tokens(job: Job) -> float:
    """Tokens for which an engine's cache has room; below 0 where not even the weights have."""
    rollout = job.config.rollout
    assert rollout is not None
    if job.hardware.cores:
        return rollout.kv_cache_gib * GIB / cache_bytes(job)
    room = rollout.tp * (rollout.memory_fraction * job.hardware.memory - ENGINE_BYTES)
    return (room - job.student.num_parameters * job.weight_bytes) / cache_bytes(job)


def trainer_memory(job: Job) -> dict[str, float]:
    """Part -> bytes of one trainer, on its first pipeline stage, which holds the most."""
    config, spec, parallel = job.config, job.student, job.config.parallel
    own = _own_parameters(spec, parallel)
    teachers = {model.path: job.teachers[name] for name, model in config.teachers.items()}
    if config.student.lora is not None:
        teachers.pop(config.student.path, None)  # the student without its adapters
    sizes = [_own_parameters(teacher, parallel) for teacher in teachers.values()]
    # On a GPU one is there at a time, the others wait on the host.
    taught = sum(sizes) if job.hardware.cores else max(sizes, default=0)
    lengths = job.lengths
    filled = job.sequences / job.replicas * (lengths.prompt + max(lengths.response, lengths.answer))
    if not job.keeps_graphs:
        filled = min(filled, config.batch.micro_batch_tokens)
    tokens = max(lengths.prompt + lengths.longest, filled)
    return {
        "weights": job.weight_bytes * own,
        "gradients": 4 * job.trained * own,
        "optimizer": 12 * job.trained * spec.num_parameters / job.layout.trainer_world,
        "teacher": job.weight_bytes * taught,
        "activations": tokens / parallel.cp * _activation_bytes(job),
        "head": HEAD_BYTES if not job.hardware.cores else HEAD_BYTES / 12,
        "other": job.hardware.process_bytes,
    }


def _activation_bytes(job: Job) -> float:
    """Of a token, what a layer's backward pass needs: inputs of norms and products, and the attention's.

    Pipeline stages hold as many micro-batches as there are stages, so that all layers count.
    """
    spec, parallel = job.student, job.config.parallel
    whole = 1 if not parallel.sequence_parallel else parallel.tp
    heads = spec.head_dim * (2 * spec.num_heads + 2 * spec.num_kv_heads)
    width = spec.ffn_size
    if spec.mixture is not None:  # a token goes through several experts
        width += spec.mixture.top_k * spec.mixture.ffn_size
    layer = 4 * spec.hidden_size / whole + (heads + 3 * width) / parallel.tp
    kept = {
        "none": layer,
        "selective": layer - 3 * width / parallel.tp,
        "full": spec.hidden_size / whole,
    }[parallel.recompute]
    return job.weight_bytes * (spec.num_layers * kept + layer)


def _trainer_cores(job: Job) -> float:
    """Cores of one trainer; of GPUs it has one."""
    if not (cores := job.hardware.cores * len(job.layout.nodes)):
        return 1
    return min(job.config.parallel.threads or cores, cores / job.layout.trainer_world)


def _engine_width(job: Job) -> float:
    """GPUs, or cores, of one engine."""
    rollout = job.config.rollout
    assert rollout is not None
    if not (cores := job.hardware.cores * len(job.layout.nodes)):
        return rollout.tp
    return min(rollout.threads or cores, cores / rollout.engines)
