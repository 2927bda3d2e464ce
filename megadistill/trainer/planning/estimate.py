"""An analytical model of a run's memory and step time.

It counts matmul FLOPs, the bytes that decoding reads, and the bytes that cross links. In comments,
T is the number of tokens and H is the hidden size.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig, ScheduleConfig
from megadistill.config.distillation import CounteractionSchedule, CycleSchedule, SharesSchedule
from megadistill.config.schema import (
    MAX_COPIES,
    ParallelConfig,
    scores_student,
    scoring_chunk_tokens,
)
from megadistill.inference.backend.gpu_cache import ENGINE_BYTES, engine_share
from megadistill.inference.weight_sync.memory import sync_bytes
from megadistill.launch.layout import Layout
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.models.architectures.model_spec import RECURRENT, ModelSpec
from megadistill.trainer.planning.hardware import Hardware
from megadistill.trainer.planning.host_limit import HostLimit
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.sampling import (
    Carry,
    EngineModel,
    Workload,
    batch_s,
    blockwise_s,
    continuous_s,
    late_share,
    tail_s,
)
from megadistill.trainer.planning.towers import TowerSize
from megadistill.trainer.preflight import num_trained
from megadistill.types import Residency

GIB = 2**30
HEAD_BYTES = 1.3e9
"""Bytes for one chunk of logits on a GPU (see `algorithms/losses/head/vocabulary.py`)."""
LONE_PROCESS_BYTES = 3e9
LONE_PROCESS_SHARE = 1 / 8
"""The assumed overhead of a job's only GPU process: its minimum, and its share of the memory.

It exchanges nothing with other GPUs, and fragmentation grows with the memory in use. For
comparison, torchtune's README reports a peak of 16.2 GiB for LoRA on Llama 3.1 8B on an RTX 4090,
of which the weights take 15.0.
"""
HOST_LINK = 25e9
"""The assumed bytes per second from pinned host memory to a GPU, over PCIe 4.0."""
SPLIT_SHARE = 0.97
"""The assumed fraction of throughput left after each doubling of tensor parallelism."""
WAIT_SHARE = 0.92
"""The same for pipeline and context parallelism, where ranks also wait for the longest sequence."""
OVERLAP_SHARE = 0.6
"""The fraction of sampling time during which enough responses have finished to score them."""
OPTIMIZER_TRAFFIC = 80
"""Bytes per parameter that an optimizer step reads and writes."""
FP8_CACHE_READ = 0.73
"""The time to read an FP8 KV cache, relative to bf16.

The vLLM blog's "The State of FP8 KV-Cache and Attention Quantization in vLLM" (2026-04-22) measures
Llama-3.1-8B on an H100. The ratio is 0.54 for one request. For eight, a decoding step takes 12.93
instead of 15.18 ms, of which 6.58 and 6.44 ms do not depend on the context.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedJob:
    """A run together with its hardware and process layout."""

    config: RunConfig
    student: ModelSpec
    teachers: Mapping[str, ModelSpec]
    """The teachers that the trainer loads."""
    lengths: Lengths
    hardware: Hardware
    layout: Layout
    kept: float = 1.0
    """The fraction of responses that are trained on."""
    served: Mapping[str, ModelSpec] = field(default_factory=dict)
    """The teachers that the job serves, if their architectures are known."""
    host_limit: HostLimit | None = None
    """The host memory that the job may use on each node, if that is known."""
    origins: Sequence[str] = ()
    """Sentences that say which lengths were measured and which are assumed."""
    data_warnings: Sequence[str] = ()
    """Settings that do not suit the run's data."""
    tower: TowerSize = field(default_factory=TowerSize)
    """The student's vision tower, which is empty in a run without images."""

    @property
    def num_towers(self) -> int:
        """The towers in a trainer, assuming that models with other files have other towers."""
        return len({*trainer_model_paths(self.config).values()})

    @property
    def specs(self) -> dict[str, ModelSpec]:
        """The spec of every model in the trainer, by config key."""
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
    def offloads_student(self) -> bool:
        """Whether the student's gradients and frozen weights leave the GPU for a teacher."""
        return self.config.student.offload and not self.hardware.cores

    @property
    def weight_bytes(self) -> int:
        """Bytes per parameter."""
        return 4 if self.config.precision == "fp32" else 2

    @property
    def engine_value_bytes(self) -> int:
        """Bytes per parameter in a rollout engine, whose dtype can differ from the trainer's."""
        return self.hardware.engine_value_bytes(self.student, self.config.precision)


def step_seconds(job: PlannedJob) -> dict[str, float]:
    """Estimate the seconds of each phase of a step.

    Rollout time that overlaps other phases is not counted. Neither are checkpoints, which are
    written asynchronously.
    """
    config = job.config
    lengths = job.lengths
    algorithm = config.algorithm
    seconds = dict.fromkeys(("rollout", "score", "publish"), 0.0)
    seconds["train"] = update_s(job)
    fixed_score_s = 0.0
    if shares := fixed_shares(config):
        fixed_score_s, fixed_train_s = _fixed_s(job, shares)
        seconds["train"] += fixed_train_s
        seconds["rollout"] = _generating_s(job, shares)
        job = _with_batch(job, 1 - sum(shares.values()), config.batch.responses)
    elif not isinstance(algorithm, DistillationConfig):
        answers_s = _pass_s(job, job.student, lengths.prompt, lengths.answer)
        seconds["train"] += training_passes(job) * answers_s
    if algorithm.needs_rollouts:
        teacher_prompt = lengths.prompt + algorithm.answers_in_context * lengths.answer
        branches = algorithm.all_branches().values()
        names = {branch.teacher for branch in branches if branch.samples}
        names.add(algorithm.teachers.get("advantage.reference"))
        scoring = [spec for name, spec in job.teachers.items() if name in names]
        if teacher := max(scoring, key=lambda spec: spec.num_parameters, default=None):
            seconds["score"] = _pass_s(job, teacher, teacher_prompt, lengths.response, sampled=True)
        forward_s = _pass_s(job, job.student, lengths.prompt, lengths.response, sampled=True)
        if scores_student(config):
            seconds["score"] += forward_s
        # Served teachers work at the same time as the trainer.
        seconds["score"] = max([seconds["score"], *(served_s(job, name) for name in job.served)])
        seconds["train"] += job.kept * training_passes(job) * forward_s
        seconds["publish"] = publish_s(job)
    seconds["score"] += _images_s(job) + fixed_score_s + teacher_copies(job) * _teacher_copy_s(job)
    if algorithm.needs_rollouts:
        seconds["rollout"] += _waiting_s(job, seconds)
    return seconds


def _images_s(job: PlannedJob) -> float:
    """Estimate the seconds of a step's images, which no tensor-parallel ranks share."""
    tokens = job.config.batch.size / job.replicas * job.lengths.image
    speed = job.hardware.flops * job.hardware.pass_share * _trainer_cores(job)
    return job.num_towers * tokens * job.tower.flops_per_token / speed


def branch_shares(config: RunConfig) -> dict[str, float]:
    """Return the fraction of a run's prompts that each branch draws.

    An adaptive schedule is assumed to keep its initial shares.
    """
    branches = config.algorithm.all_branches()
    schedule = getattr(config.algorithm, "schedule", None)
    turns: Mapping[str, float] = dict.fromkeys(branches, 1.0)
    if isinstance(schedule, SharesSchedule):
        turns = schedule.first_shares(list(branches))
    elif isinstance(schedule, CycleSchedule):
        turns = Counter(schedule.order)
    elif isinstance(schedule, ScheduleConfig):
        turns = schedule.model_dump()
    return {name: turns[name] / sum(turns.values()) for name in branches}


def fixed_shares(config: RunConfig) -> dict[str, float]:
    """Return the fraction of a run's prompts that are each branch's fixed answers, if any."""
    return {
        name: (branch.fixed_warmup + (1 - branch.fixed_warmup) * branch.fixed_share)
        * branch_shares(config)[name]
        for name, branch in config.algorithm.all_branches().items()
        if branch.fixed is not None
    }


def _fixed_s(job: PlannedJob, shares: Mapping[str, float]) -> tuple[float, float]:
    """Estimate the seconds per step of scoring the fixed answers, and of training on them."""
    lengths = job.lengths
    teachers = job.config.algorithm.fixed_teachers
    total = sum(shares.values())
    answers = _with_batch(job, total, 1)

    def pass_s(spec: ModelSpec, branch: str) -> float:
        is_generated = branch in job.config.algorithm.generating_branches
        length = lengths.response if is_generated else lengths.answer
        return shares[branch] / total * _pass_s(answers, spec, lengths.prompt, length)

    specs = {**job.served, **job.teachers}
    score_s = sum(pass_s(specs[one], name) for name, one in teachers.items() if one in specs)
    train_s = training_passes(job) * sum(pass_s(job.student, name) for name in shares)
    if job.offloads_student:
        score_bytes, train_bytes = _swapped_bytes(job)
        score_s += score_bytes / HOST_LINK
        train_s += train_bytes / HOST_LINK
    return score_s, train_s


def _generating_s(job: PlannedJob, shares: Mapping[str, float]) -> float:
    """Estimate a step's share of the seconds in which teachers write answers at startup.

    This assumes that no prompt is drawn twice, and so is too high for a small pool.
    """
    config = job.config
    share = sum(shares[name] for name in config.algorithm.generating_branches)
    if not share or config.rollout is None:
        return 0.0
    engines = config.rollout.engines
    count = max(math.ceil(config.batch.size / engines), config.rollout.max_num_seqs)
    work = Workload(engine=engine_model(job), engines=engines, count=count, lengths=job.lengths)
    return batch_s(work, None) * share * config.batch.size / (engines * count)


def teacher_copies(job: PlannedJob) -> float:
    """Count the teachers per step whose copy to the GPU the trainer waits for, on average.

    A step's first teacher is prefetched, unless colocated engines have just needed its memory.
    `_swapped_bytes` covers `student.offload`.
    """
    config = job.config
    if job.hardware.cores or job.offloads_student or planned_residency(job) != "none":
        return 0.0
    branches = config.algorithm.all_branches()
    schedule = getattr(config.algorithm, "schedule", None)
    takes_turns = isinstance(schedule, ScheduleConfig | CycleSchedule | CounteractionSchedule)

    def models(names: Iterable[str | None]) -> set[str]:
        paths = {config.teachers[name].path for name in job.teachers.keys() & set(names)}
        # With LoRA, the initial student is already on the GPU.
        return paths - {config.student.path} if config.student.lora else paths

    teachers = config.algorithm.fixed_teachers
    in_warmup = 0 if takes_turns else max(len(models(teachers.values())) - 1, 0)
    sampling = [branch for branch in branches.values() if branch.samples]
    if config.rollout is None or not sampling:
        return in_warmup
    sampled = models(branch.teacher for branch in sampling)
    fixed = models(teacher for name, teacher in teachers.items() if branches[name].fixed_share)
    # The fixed answers are scored second, starting with the teacher that is already there.
    copies = len(sampled) + len(fixed) - bool(sampled & fixed)
    if takes_turns:
        copies = min(copies, 1)
    if config.rollout.placement != "colocated":
        copies = max(copies - 1, 0)
    warmup = min(branch.fixed_warmup for branch in sampling)
    return warmup * in_warmup + (1 - warmup) * copies


def _teacher_copy_s(job: PlannedJob) -> float:
    """Estimate the seconds in which a rank copies its shard of the largest teacher to its GPU."""
    return job.weight_bytes * max(teacher_parameters(job), default=0.0) / HOST_LINK


def _swapped_bytes(job: PlannedJob) -> tuple[float, float]:
    """Estimate the copies to a GPU while a step with `student.offload` scores, and while it trains.

    The teachers score in turn. Then the student returns, and each micro-batch fetches an LM head
    for each of its branches. Every step and micro-batch is assumed to hold all branches.
    """
    config = job.config
    names = [name for name in config.algorithm.fixed_teachers.values() if name in job.teachers]
    others = [name for name in names if config.teachers[name].path != config.student.path]
    if not others:
        return 0.0, 0.0
    turns = [job.teachers[name] for name in dict.fromkeys(names)]
    scoring = sum(_local_parameters(spec, config.parallel) for spec in turns)
    tokens = job.sequences / job.replicas * (job.lengths.prompt + job.lengths.answer)
    heads = len(others) * math.ceil(tokens / config.batch.micro_batch_tokens)
    training = offloaded_parameters(job) + heads * _head_parameters(job)
    return job.weight_bytes * scoring, job.weight_bytes * training


def _head_parameters(job: PlannedJob) -> float:
    """Count the parameters that one trainer rank holds of the largest teacher's LM head."""
    sizes = (spec.vocab_size * spec.hidden_size for spec in job.teachers.values())
    return max(sizes) / job.config.parallel.tp


def _with_batch(job: PlannedJob, fraction: float, responses: int) -> PlannedJob:
    """Return the job with a fraction of its prompts, and `responses` to each."""
    size = max(1, round(fraction * job.config.batch.size))
    batch = job.config.batch.model_copy(update={"size": size, "responses": responses})
    return replace(job, config=job.config.model_copy(update={"batch": batch}))


def served_s(job: PlannedJob, name: str) -> float:
    """Estimate the seconds in which a teacher's servers score a whole batch."""
    server = job.config.teachers[name].serve
    assert server is not None
    spec = job.served[name]
    hardware = job.hardware
    lengths = job.lengths
    tokens = lengths.prompt + lengths.response
    tokens += job.config.algorithm.answers_in_context * lengths.answer
    # vLLM computes the logits of the prompt's tokens too.
    flops = forward_flops(spec, tokens, tokens) + _attention_flops(spec) * lengths.variance
    width = server.tp * math.pow(SPLIT_SHARE, math.log2(server.tp))
    if hardware.cores:
        width = min(server.threads, hardware.cores / server.replicas)
    load = math.ceil(job.sequences / server.replicas)
    return load * flops / (hardware.flops * hardware.pass_share * width)


def training_passes(job: PlannedJob) -> float:
    """Return the cost of training on a sequence, in forward passes."""
    config = job.config
    passes: float = 3 if config.student.lora is None else 2  # frozen weights need no gradient
    return passes + {"none": 0, "selective": 0.75, "full": 1}[config.parallel.recompute]


def publish_s(job: PlannedJob) -> float:
    """Estimate the seconds of one weight sync."""
    config = job.config
    hardware = job.hardware
    rate = hardware.storage if config.publishes_files or hardware.cores else hardware.network
    lora = config.student.lora
    published = float(job.student.num_parameters)
    if lora is not None and lora.weight_sync == "adapter":
        published *= job.trained
    return published * job.weight_bytes / rate


def _waiting_s(job: PlannedJob, seconds: Mapping[str, float]) -> float:
    """Estimate how long the trainers wait for rollouts, given the `seconds` of the other phases."""
    rollout = job.config.rollout
    assert rollout is not None
    work = Workload(
        engine=engine_model(job),
        engines=min(rollout.engines, job.sequences),
        count=math.ceil(job.sequences / rollout.engines),
        lengths=job.lengths,
    )
    carry = None
    if rollout.tail == "carry":
        carry = Carry(after=rollout.carry.after, max_carries=rollout.carry.max_carries)
    ahead = rollout.max_staleness
    score_s = seconds["score"]
    overlapped_s = _overlapped_share(job) * score_s
    if not ahead:
        sampling_s = batch_s(work, carry)
        early_s = (1 - late_share(work)) * score_s
        return sampling_s - min(overlapped_s, early_s, OVERLAP_SHARE * sampling_s)
    trainer_s = score_s + seconds["train"]
    after_s = trainer_s - overlapped_s
    if carry is None:
        period_s = blockwise_s(work, ahead, trainer_s, after_s)
    elif rollout.dispatch == "round_robin":  # Every step cuts the batch.
        period_s = batch_s(work, carry)
    else:
        period_s = continuous_s(work, carry, ahead, after_s)
    # Once in a run, sampling has no training to overlap with.
    return max(0.0, period_s - trainer_s) + tail_s(work) / job.config.steps


def _overlapped_share(job: PlannedJob) -> float:
    """Return the fraction of a step's rollouts that can be scored before the last one finishes."""
    lengths = job.lengths
    tokens = job.sequences * (lengths.prompt + lengths.response)
    chunk = scoring_chunk_tokens(job.config, job.layout.trainer_world)
    return max(0.0, 1 - chunk / tokens) if lengths.variance else 0.0


def forward_flops(spec: ModelSpec, tokens: float, rows: float) -> float:
    """Count the forward FLOPs of one sequence.

    These are two per weight and token, the LM head on only `rows` positions, and causal attention.
    """
    head = spec.vocab_size * spec.hidden_size
    body: float = spec.num_parameters - (1 if spec.tied_embeddings else 2) * head
    body -= spec.vocab_size * spec.num_layers * spec.layer_input_size  # This is only looked up.
    body += 3 * _state_values(spec)  # Each token reads the state twice and updates it once.
    if spec.mixture:
        body -= expert_parameters(spec) * (1 - spec.mixture.top_k / spec.mixture.num_experts)
    return 2 * (body * tokens + head * rows) + _attention_flops(spec) * tokens**2


def _attention_flops(spec: ModelSpec) -> int:
    """Count the FLOPs of causal attention, per square of the sequence length."""
    if not spec.layers:
        return 2 * spec.num_heads * spec.num_layers * spec.head_dim
    sizes = (own.head_dim for own in spec.layers if own.mixer not in (*RECURRENT, "none"))
    return spec.num_heads * sum(size + (spec.value_dim if spec.latent else size) for size in sizes)


def _state_values(spec: ModelSpec) -> int:
    """Count the values in one sequence's states of all recurrent layers."""
    if spec.recurrent is None:
        return 0
    return spec.recurrent.state_size * sum(own.mixer in RECURRENT for own in spec.layers)


def expert_parameters(spec: ModelSpec) -> int:
    """Count the parameters of all experts of an MoE model, or return 0 for a dense model."""
    if spec.mixture is None:
        return 0
    units = spec.mixture.num_experts * spec.mixture.ffn_size
    layers = spec.num_layers - sum(own.is_dense for own in spec.layers)
    return (3 if spec.gated_mlp else 2) * layers * spec.hidden_size * units


def _stage_share(spec: ModelSpec, pp: int) -> float:
    """Return the fraction of the layers that the largest pipeline stage has."""
    return math.ceil(spec.num_layers / pp) / spec.num_layers


def _local_parameters(spec: ModelSpec, parallel: ParallelConfig) -> float:
    """Count the parameters on one trainer rank. Tensor parallelism does not split experts."""
    experts = expert_parameters(spec)
    in_all_stages = (spec.num_parameters - experts) / parallel.tp + experts / parallel.ep
    return in_all_stages * _stage_share(spec, parallel.pp)


def _pass_s(
    job: PlannedJob,
    spec: ModelSpec,
    prompt: float,
    response: float,
    *,
    sampled: bool = False,
) -> float:
    """Estimate the seconds of one forward pass over the step's sequences.

    `sampled` responses vary in length.
    """
    tokens = prompt + response
    # The replica that gets the longest response has at least that much work.
    longest = (prompt + max(response, job.lengths.longest)) / tokens
    load = max(job.sequences / job.replicas, longest)
    flops = forward_flops(spec, tokens, response)
    if sampled:  # Attention is quadratic in the length.
        flops += _attention_flops(spec) * job.lengths.variance
    shared = _shared_tokens(job, prompt, response)
    flops -= forward_flops(spec, shared, 0)
    tokens -= shared
    batches = max(1, math.ceil(load * tokens / job.config.batch.micro_batch_tokens))
    return replica_pass_s(job, spec, load * flops, load * tokens, batches)


def replica_pass_s(
    job: PlannedJob, spec: ModelSpec, flops: float, tokens: float, batches: int
) -> float:
    """Estimate the seconds of a forward pass in which one replica runs `batches` micro-batches."""
    parallel = job.config.parallel
    hardware = job.hardware
    flops *= _stage_share(spec, parallel.pp) / (parallel.tp * parallel.cp)
    waiting = math.pow(WAIT_SHARE, math.log2(parallel.pp * parallel.cp))
    speed = hardware.pass_share * math.pow(SPLIT_SHARE, math.log2(parallel.tp)) * waiting
    matmul_s = flops / (speed * hardware.flops * _trainer_cores(job))
    bubble = (batches + parallel.pp - 1) / batches
    # Each layer all-reduces [T, H] twice per pass. Context parallelism also moves keys and values.
    layers = spec.num_layers / parallel.pp
    rank_tokens = tokens / parallel.cp
    reduced = 4 * (parallel.tp - 1) / parallel.tp * spec.hidden_size
    keys = 2 * (parallel.cp - 1) * spec.num_kv_heads * spec.head_dim / parallel.tp
    moved_bytes = layers * rank_tokens * (reduced + keys) * job.weight_bytes
    return (matmul_s + moved_bytes / hardware.node_link) * bubble


def _shared_tokens(job: PlannedJob, prompt: float, response: float) -> float:
    """Estimate how many tokens per sequence are saved by sharing prefixes within a micro-batch."""
    batch = job.config.batch
    prefix = min(job.lengths.prefix, prompt)
    if not batch.share_prefixes or job.config.parallel.cp > 1:
        return 0.0
    together = _packed_together(job, prompt, response)
    return prompt - prefix / together - (prompt - prefix) / min(batch.responses, together)


def _packed_together(job: PlannedJob, prompt: float, response: float) -> float:
    """Estimate the sequences in a micro-batch, in which a shared prefix counts once."""
    batch = job.config.batch
    prefix = min(job.lengths.prefix, prompt)
    copies = 1 if any(spec.recurrent for spec in job.specs.values()) else MAX_COPIES
    own = response + (prompt - prefix) / batch.responses
    fitting = min(
        (batch.micro_batch_tokens - prefix) // max(own, 1),
        copies * batch.micro_batch_tokens // (prompt + response),
    )
    return max(1, min(job.sequences / job.replicas, fitting))


def _copies_bytes(job: PlannedJob) -> float:
    """Estimate the copies that one layer makes of the keys and values of shared prefixes."""
    lengths = job.lengths
    response = max(lengths.response, lengths.answer)
    if not (shared := _shared_tokens(job, lengths.prompt, response)):
        return 0.0
    copies = shared * _packed_together(job, lengths.prompt, response)
    values = 2 * job.student.num_kv_heads * job.student.head_dim / job.config.parallel.tp
    return copies * values * (2 * job.weight_bytes + 4)  # With their gradients, summed in fp32.


def update_s(job: PlannedJob) -> float:
    """Estimate the seconds to reduce fp32 gradients, update a shard and all-gather the weights."""
    parallel = job.config.parallel
    hardware = job.hardware
    parameters = job.trained * _local_parameters(job.student, parallel)
    shards = job.replicas * parallel.cp
    one_node = job.layout.trainer_world <= max(len(node.trainers) for node in job.layout.nodes)
    link = hardware.node_link if one_node else hardware.network
    moved_bytes = (4 + job.weight_bytes) * parameters * (shards - 1) / shards
    return moved_bytes / link + OPTIMIZER_TRAFFIC * parameters / shards / hardware.bandwidth


def engine_model(job: PlannedJob) -> EngineModel:
    """Derive an engine's costs from the model and the hardware."""
    rollout = job.config.rollout
    spec = job.student
    hardware = job.hardware
    assert rollout is not None
    width = _engine_width(job)
    flops = hardware.flops * hardware.pass_share * width
    bandwidth = hardware.bandwidth * hardware.decode_share * width
    overhead_s = hardware.decode_s + (rollout.tp > 1) * 2 * spec.num_layers * hardware.reduce_s
    reduced = 4 * spec.num_layers * (rollout.tp - 1) / rollout.tp * spec.hidden_size
    reduce_s = reduced * job.engine_value_bytes / hardware.node_link
    experts = expert_parameters(spec)
    tower_flops = job.tower.flops_per_token * job.lengths.image / max(job.lengths.prompt, 1)
    read_bytes: float = cache_bytes(job)
    if rollout.kv_cache_dtype == "fp8":
        read_bytes *= job.engine_value_bytes * FP8_CACHE_READ
    return EngineModel(
        fixed_s=overhead_s + (spec.num_parameters - experts) * job.engine_value_bytes / bandwidth,
        experts_s=experts * job.engine_value_bytes / bandwidth,
        routed=spec.mixture.top_k / spec.mixture.num_experts if spec.mixture else 0.0,
        sequence_s=forward_flops(spec, 1, 1) / flops + reduce_s,
        cached_token_s=read_bytes / bandwidth,
        prompt_token_s=(forward_flops(spec, 1, 0) + tower_flops) / flops + reduce_s,
        attention_s=_attention_flops(spec) / flops,
        cache_tokens=cache_tokens(job),
        max_sequences=rollout.max_num_seqs,
    )


def cpu_engine_values(spec: ModelSpec) -> int:
    """Count a CPU engine's weights, with vLLM's packed copies of the embedding and the LM head."""
    return spec.num_parameters + 2 * spec.vocab_size * spec.hidden_size


def cache_bytes(job: PlannedJob) -> int:
    """Return the KV cache bytes per token over all layers. Each GPU holds at least one KV head."""
    spec = job.student
    rollout = job.config.rollout
    assert rollout is not None
    value_bytes = 1 if rollout.kv_cache_dtype == "fp8" else job.engine_value_bytes
    # Recurrent layers keep an fp32 state per sequence, which is spread over its tokens here.
    state_bytes = 4 * _state_values(spec)
    length = job.lengths.prompt + job.lengths.response
    return spec.cached_values(rollout.tp) * value_bytes + round(state_bytes / length)


def cache_tokens(job: PlannedJob) -> float:
    """Return an engine's KV cache capacity in tokens, negative if the weights do not fit."""
    rollout = job.config.rollout
    assert rollout is not None
    if job.hardware.cores:
        return rollout.kv_cache_gib * GIB / cache_bytes(job)
    available = rollout.tp * (rollout.memory_fraction * job.hardware.memory - ENGINE_BYTES)
    parameters = job.student.num_parameters + job.tower.parameters
    return (available - parameters * job.engine_value_bytes) / cache_bytes(job)


def trainer_memory(job: PlannedJob) -> dict[str, float]:
    """Estimate a trainer rank's memory in bytes, by part, on the fullest (first) pipeline stage."""
    config = job.config
    spec = job.student
    parallel = config.parallel
    parameters = _local_parameters(spec, parallel)
    adapters = job.trained * parameters if config.student.lora else 0.0
    # A moving teacher has its own adapters, and an fp32 average that is sharded like the optimizer.
    averages = sum(teacher.ema_rate is not None for teacher in config.teachers.values())
    state_bytes = 12 + 4 * averages
    gradient_bytes = 4 * job.trained * parameters
    sizes = teacher_parameters(job)
    # A GPU holds one teacher at a time. The others are offloaded to host memory.
    resident = sum(sizes) if job.hardware.cores else max(sizes, default=0)
    if job.offloads_student and sizes:  # A teacher replaces the student, or lends it its LM head.
        freed = offloaded_parameters(job) + gradient_bytes / job.weight_bytes
        resident = max(resident - freed, _head_parameters(job))
    lengths = job.lengths
    row_tokens = lengths.prompt + max(lengths.response, lengths.answer)
    if not job.hardware.cores:  # A small batch can be far above its mean.
        row_tokens = max(row_tokens, lengths.longest_row)
    batch_tokens = job.sequences / job.replicas * row_tokens
    batch_tokens = min(batch_tokens, config.batch.micro_batch_tokens)
    tokens = max(lengths.longest_row, batch_tokens)
    tower_bytes = (
        job.num_towers * job.tower.parameters * (4 if job.hardware.cores else job.weight_bytes)
    )
    return {
        **({"vision towers": tower_bytes} if tower_bytes else {}),
        "weights": job.weight_bytes * (parameters + (1 + averages) * adapters),
        "gradients": gradient_bytes,
        "optimizer": state_bytes * job.trained * spec.num_parameters / job.layout.trainer_world,
        "teacher": job.weight_bytes * resident,
        "activations": tokens / parallel.cp * _activation_bytes(job) + _copies_bytes(job),
        "head": HEAD_BYTES if not job.hardware.cores else HEAD_BYTES / 12,
        "other": _process_bytes(job),
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class ResidentNeeds:
    """The bytes that a trainer's GPU must have free, so that none of its models has to leave."""

    held: float
    """While colocated engines sample, including their working memory."""
    peak: float
    """During a training step."""

    def residency(self, free: float, free_without_cache: float) -> Residency:
        """Return what can stay, given the free bytes with and without the engines' KV cache."""
        if self.peak <= free:
            return "all"
        return "weights" if self.held <= free and self.peak <= free_without_cache else "none"


def resident_needs(job: PlannedJob) -> ResidentNeeds:
    """Estimate the memory of a trainer that keeps all its teachers and gradients on the GPU."""
    parts = trainer_memory(job) | {"teacher": job.weight_bytes * sum(teacher_parameters(job))}
    peak = sum(parts.values()) + engine_working_bytes(job.student, job.config)
    return ResidentNeeds(held=peak - parts["activations"] - parts["head"], peak=peak)


def engine_working_bytes(student: ModelSpec, config: RunConfig) -> float:
    """Estimate what a colocated engine allocates after it has started, to sample or to sync."""
    if config.rollout is None or config.rollout.placement != "colocated":
        return 0.0
    return ENGINE_BYTES / 2 + sync_bytes(student, config)


def planned_residency(job: PlannedJob) -> Residency:
    """Predict what a run will keep on its GPUs. The run itself measures their free memory."""
    if job.offloads_student:
        return "none"
    return resident_needs(job).residency(*free_beside_engine(job))


def free_beside_engine(job: PlannedJob) -> tuple[float, float]:
    """Estimate the bytes that a colocated engine leaves, with its KV cache and without it."""
    rollout = job.config.rollout
    free = without_cache = job.hardware.memory
    if rollout is not None and rollout.placement == "colocated":
        weights = (job.student.num_parameters + job.tower.parameters) * job.engine_value_bytes
        without_cache -= ENGINE_BYTES + weights / rollout.tp
        free *= 1 - engine_share(job.student, job.config, weights, free).fraction
    return free, without_cache


def _process_bytes(job: PlannedJob) -> float:
    """Return a trainer's overhead, which is lower if it is alone on a small GPU."""
    hardware = job.hardware
    if hardware.cores or job.layout.trainer_world > 1 or job.config.rollout is not None:
        return hardware.process_bytes
    alone = max(LONE_PROCESS_BYTES, LONE_PROCESS_SHARE * hardware.memory)
    return min(hardware.process_bytes, alone)


def offloaded_parameters(job: PlannedJob) -> float:
    """Count the student's frozen parameters that one trainer rank keeps in host memory."""
    if not job.offloads_student or job.config.student.lora is None:
        return 0.0
    return _local_parameters(job.student, job.config.parallel)


def teacher_parameters(job: PlannedJob) -> list[float]:
    """Count the parameters that one trainer rank holds of each distinct teacher."""
    config = job.config
    teachers = {}
    for name, model in config.trainer_teachers.items():
        is_own_copy = model.ema_rate is not None and config.student.lora is None
        teachers[f"teachers.{name}" if is_own_copy else model.path] = job.teachers[name]
    if config.student.lora is not None:
        teachers.pop(config.student.path, None)  # it is the student with its adapters disabled
    return [_local_parameters(teacher, config.parallel) for teacher in teachers.values()]


def _activation_bytes(job: PlannedJob) -> float:
    """Estimate the activation bytes per token: the inputs of norms, matmuls and attention.

    The first pipeline stage holds as many micro-batches as there are stages, so all layers count.
    """
    spec = job.student
    parallel = job.config.parallel
    sequence_shards = 1 if not parallel.sequence_parallel else parallel.tp
    heads = spec.head_dim * (2 * spec.num_heads + 2 * spec.num_kv_heads)
    if spec.qk_norm or spec.joint_qk_norm:
        heads += spec.head_dim * (spec.num_heads + spec.num_kv_heads)
    if spec.recurrent:  # The inputs before and after the convolution, and the output.
        heads = max(heads, 2 * sum(spec.recurrent.input_sizes))
    width = max((own.ffn_size for own in spec.layers), default=spec.ffn_size)
    if spec.mixture is not None:  # each token passes through several experts
        width += spec.mixture.top_k * spec.mixture.ffn_size
    copies = 8 if job.config.student.lora else 4  # Adapters compute the fused norms again.
    layer = copies * spec.hidden_size / sequence_shards + (heads + 3 * width) / parallel.tp
    stored = {
        "none": layer,
        "selective": layer - 3 * width / parallel.tp,
        "full": spec.hidden_size / sequence_shards,
    }[parallel.recompute]
    # A recomputed layer holds its activations and some of their gradients at once.
    current = 1.5 * layer if parallel.recompute == "full" else layer
    angles = 4 * sum(rotary.dim for rotary in spec.rotaries)  # In fp32, and shared by all layers.
    return job.weight_bytes * (spec.num_layers * stored + current) + angles


def _trainer_cores(job: PlannedJob) -> float:
    """Return the number of CPU cores per trainer rank, or 1 on GPUs."""
    if not (cores := job.hardware.cores * len(job.layout.nodes)):
        return 1
    return min(job.config.parallel.threads or cores, cores / job.layout.trainer_world)


def _engine_width(job: PlannedJob) -> float:
    """Return the number of GPUs or CPU cores per engine."""
    rollout = job.config.rollout
    assert rollout is not None
    if not (cores := job.hardware.cores * len(job.layout.nodes)):
        return rollout.tp
    return min(rollout.threads or cores, cores / rollout.engines)
