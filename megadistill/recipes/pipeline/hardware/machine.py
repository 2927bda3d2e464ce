"""The hardware that a pipeline runs on: its engines, its layouts and its estimated speed."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, Self

from megadistill.common.utils.processor import multiplies_bf16
from megadistill.config import RunConfig, parse
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.config.loading import apply_overrides
from megadistill.config.pipelines import PipelineConfig
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.staging import ShardMaker
from megadistill.inference.weight_sync.memory import largest_layer
from megadistill.launch.layout import Layout, NodePlan
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.quantization import declared_quantization
from megadistill.models.architectures.shapes import lora_targets
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.scratch import usable_memory
from megadistill.recipes.pipeline.hardware.defaults import CPU_DEFAULTS, GPU_DEFAULTS, Defaults
from megadistill.trainer.planning.estimate import (
    ENGINE_BYTES,
    GIB,
    PlannedJob,
    forward_flops,
    step_seconds,
    trainer_memory,
)
from megadistill.trainer.planning.gpus import Gpu, local_gpu, requested_gpu
from megadistill.trainer.planning.hardware import H100, Hardware, measured_cpu
from megadistill.trainer.planning.host import node_memory
from megadistill.trainer.planning.host_limit import HostLimit, requested_memory
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.plan import kept_fraction
from megadistill.trainer.planning.suggest import problems, quickest
from megadistill.trainer.preflight import engine_problems

MERGE_S = 15.0
MERGE_BYTES_PER_S = 2e8
RELOAD_SHARE = 0.2
"""The assumed time to load another model into a running process, as a fraction of its start."""
SCORING_BYTES = 4 * GIB
"""The assumed GPU memory for the CUDA context and for the chunks of two models' logits."""
WEIGHTS_SHARE = 0.6
"""The largest fraction of an engine's GPU memory that the weights fill, given enough GPUs."""
TIGHT_FRACTION = 0.95
"""The fraction of a GPU's memory that an engine takes if the weights fill more than that."""
CACHED_SEQUENCES = 4
"""The number of sequences of the greatest length that an engine's KV cache holds on a CPU."""
CPU_SEQUENCES = 64
MAX_MODELS = 6
"""The largest number of models in one phase."""
UNIT_PARAMETERS = 8e9
"""The model size at which one H100 has a `relative_speed` of 1."""
MIN_MEASURED_SHARE = 0.25
COLOCATED: dict[str, Any] = {"rollout.placement": "colocated", "rollout.weight_sync": "broadcast"}
COLOCATED_FRACTIONS = (0.3, 0.45, 0.6, 0.75)
"""The shares of a GPU's memory to try for an engine that takes turns with a trainer."""
ADAPTERS: dict[str, Any] = {"student.lora": {"rank": 64, "alpha": 64}}
SMALL_ADAPTERS: dict[str, Any] = {"student.lora": {"rank": 16, "alpha": 64}}
"""With the same `alpha`, a learning rate is assumed to suit both ranks."""
OFFLOAD: dict[str, Any] = {"student.offload": True}
EMULATED_FP8 = {"blockwise": "fp8_emulated_blockwise", "current": "fp8_emulated"}
ONE_PROCESS = Layout(trainer_world=1, nodes=(NodePlan(node=0),))


@dataclass(frozen=True, slots=True, kw_only=True)
class DetectedHardware:
    """The measured properties of a machine, which are stored so that every node plans alike."""

    hardware: Hardware
    bf16: bool
    """Whether models are sampled and measured in bf16, which is so where it is faster than fp32."""
    fp32_flops: float | None = None
    """A CPU core's matmul rate in fp32, if `hardware` has that in bf16."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingLayout:
    """The fastest layout of a run that fits in memory."""

    overrides: dict[str, Any]
    """The layout's settings, by dotted key."""
    step_s: float
    """The modeled duration of a step."""
    trainer_bytes: float = 0.0
    """The modeled memory of a trainer rank."""
    host_bytes: float = 0.0
    """The modeled host memory of all processes on the fullest node."""

    @property
    def has_adapters(self) -> bool:
        return "student.lora" in self.overrides

    @property
    def has_engines(self) -> bool:
        return "rollout.engines" in self.overrides


def spec_of(path: str) -> ModelSpec:
    """Read a model's architecture."""
    return read_spec(resolve_model(path, files=["config.json"]))


def gpu_of(config: PipelineConfig) -> Gpu:
    """Return the GPU that the pipeline's stages get."""
    return requested_gpu(config.cluster) if config.slurm else local_gpu(config.cluster)


def detect_hardware(config: PipelineConfig, model: str) -> DetectedHardware:
    """Measure this machine's CPUs, or look up the GPUs."""
    cluster = config.cluster
    if config.on_gpu:
        return DetectedHardware(hardware=gpu_of(config).hardware, bf16=True)
    bf16 = multiplies_bf16()
    hardware = measured_cpu(spec_of(model), "bf16" if bf16 else "fp32", 1024)
    fp32_flops = measured_cpu(spec_of(model), "fp32", 1024).flops if bf16 else None
    if config.slurm and cluster.cpus_per_node:
        hardware = replace(hardware, cores=cluster.cpus_per_node)
    if config.slurm and (limit := requested_memory(cluster)):
        hardware = replace(hardware, memory=limit.num_bytes)
    return DetectedHardware(hardware=hardware, bf16=bf16, fp32_flops=fp32_flops)


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A pipeline's hardware together with its models."""

    config: PipelineConfig
    hardware: Hardware
    bf16: bool
    fp32_flops: float | None = None
    student: ModelSpec
    base: ModelSpec

    @classmethod
    def of(cls, config: PipelineConfig, student: str, measured: DetectedHardware) -> Self:
        return cls(
            config=config,
            hardware=measured.hardware,
            bf16=measured.bf16,
            fp32_flops=measured.fp32_flops,
            student=spec_of(student),
            base=spec_of(config.base),
        )

    @property
    def on_gpu(self) -> bool:
        return self.config.on_gpu

    @property
    def has_gpu_allocation(self) -> bool:
        """Whether one Slurm job holds all GPUs. The stages of a phase then run side by side."""
        return self.on_gpu and self.config.slurm and not self.config.cluster.separate_jobs

    @property
    def defaults(self) -> Defaults:
        return GPU_DEFAULTS if self.on_gpu else CPU_DEFAULTS

    @property
    def relative_speed(self) -> float | None:
        """The FLOP/s of all GPUs per parameter, rounded to a power of two, or None on CPUs."""
        if not self.on_gpu:
            return None
        cluster = self.config.cluster
        h100s = cluster.nodes * cluster.gpus_per_node * self.hardware.flops / H100.flops
        return 2.0 ** round(math.log2(h100s * UNIT_PARAMETERS / self.student.num_parameters))

    @property
    def measured_share(self) -> float:
        """The share of the default number of prompts on which slow GPUs measure a model."""
        return min(max(self.relative_speed or 1.0, MIN_MEASURED_SHARE), 1.0)

    @property
    def precision(self) -> str:
        return "bf16" if self.bf16 else "fp32"

    @property
    def training_precision(self) -> str:
        """The precision of a run's weights. The models may still be measured in fp32."""
        return "bf16" if self.on_gpu or self.config.fp8 else self.precision

    @property
    def run_precision(self) -> str:
        """The `precision` of a run's config."""
        if (scaling := self.config.fp8) is None:
            return self.training_precision
        return f"fp8_{scaling}" if self.on_gpu else EMULATED_FP8[scaling]

    @property
    def max_positions(self) -> int:
        return min(self.student.max_positions, self.base.max_positions)

    @property
    def max_context(self) -> int:
        """The longest sequence that both models take, and that an engine has the memory for."""
        if not self.on_gpu:
            return self.max_positions
        engine = self.engine
        usable = engine.tp * (engine.memory_fraction * self.hardware.memory - ENGINE_BYTES)
        return min(self.max_positions, int((usable - self.weight_bytes) // self._token_bytes))

    @property
    def host_limit(self) -> HostLimit | None:
        """The memory that the work may use on a node, or None if Slurm decides it."""
        if self.config.slurm:
            return requested_memory(self.config.cluster)
        return HostLimit(usable_memory() / GIB)

    @property
    def host_memory(self) -> float | None:
        """The same in bytes."""
        limit = self.host_limit
        return None if limit is None else limit.num_bytes

    @property
    def run_start_s(self) -> float:
        return self.defaults.run_start_s

    @property
    def merge_s(self) -> float:
        """The modeled time to write one weight average."""
        return MERGE_S + 2 * self.student.num_parameters / MERGE_BYTES_PER_S

    @cached_property
    def engine(self) -> EngineConfig:
        """The resources of an engine that runs by itself: as few GPUs as its weights need."""
        if not self.on_gpu:
            threads = max(1, self.hardware.cores // self.workers)
            return EngineConfig(max_num_seqs=CPU_SEQUENCES, threads=threads)
        powers = range(self.config.cluster.gpus_per_node.bit_length())
        specs = (self.student, self.base)
        sizes = [1 << n for n in powers if not any(engine_problems(s, 1 << n) for s in specs)]
        for tp in sizes:
            if self.weight_bytes <= WEIGHTS_SHARE * tp * self.hardware.memory:
                return EngineConfig(tp=tp)
        return EngineConfig(tp=sizes[-1], memory_fraction=TIGHT_FRACTION)

    @property
    def workers(self) -> int:
        """The number of such engines that can run at once."""
        cluster = self.config.cluster
        if self.on_gpu:
            return cluster.nodes * max(1, cluster.gpus_per_node // self.engine.tp)
        fitting = int(0.8 * self.hardware.memory // self.cpu_worker_bytes)
        return max(1, min(self.hardware.cores, fitting, MAX_MODELS))

    @property
    def cpu_worker_bytes(self) -> float:
        """The modeled memory of a process that samples or measures models on a CPU."""
        return 2 * self.weight_bytes + 2 * self.hardware.process_bytes

    @cached_property
    def weight_bytes(self) -> int:
        """The size of the larger model in an engine."""
        parameters = max(self.student.num_parameters, self.base.num_parameters)
        return parameters * (2 if self.bf16 else 4)

    @property
    def can_reload(self) -> bool:
        """Whether an engine can load another model, for which vLLM copies one layer at a time."""
        if not self.on_gpu:
            return True
        engine = self.engine
        layer_bytes = largest_layer(self.student) * (2 if self.bf16 else 4)
        return layer_bytes / engine.tp <= (1 - engine.memory_fraction) * self.hardware.memory

    @property
    def holds_two_models(self) -> bool:
        """Whether one device has room for both models of a full-vocabulary KL."""
        pair_bytes = 2 * self.weight_bytes
        if not self.on_gpu:
            return pair_bytes + self.hardware.process_bytes <= 0.8 * self.hardware.memory
        # Each process also keeps its two models in the host's memory.
        cluster, limit = self.config.cluster, self.host_limit
        processes = min(cluster.gpus_per_node, MAX_MODELS)
        if cluster.separate_jobs and limit and limit.key == "memory_per_gpu_gib":
            processes = cluster.gpus_per_node  # Each job gets only its own GPU's share.
        has_host_memory = processes * pair_bytes <= 0.8 * (self.host_memory or math.inf)
        return has_host_memory and pair_bytes + SCORING_BYTES <= 0.8 * self.hardware.memory

    @property
    def _token_bytes(self) -> int:
        """The size of one token in an engine's KV cache."""
        tp = self.engine.tp
        values = max(spec.cached_values(tp) for spec in (self.student, self.base))
        return max(1, values) * (2 if self.bf16 else 4)

    def served(self, path: str, context: int) -> ServedConfig:
        """Describe a model for an engine with room for `context` tokens."""
        thinking = self.config.enable_thinking
        variables = {"chat_template_kwargs": {"enable_thinking": thinking}}
        context = min(context, self.max_context)
        engine = self.engine
        if not self.on_gpu:
            wanted = min(CACHED_SEQUENCES * context * self._token_bytes, self.hardware.memory / 16)
            needed = max(wanted, context * self._token_bytes)
            engine = engine.model_copy(update={"kv_cache_gib": math.ceil(needed / GIB)})
        return ServedConfig(
            path=path,
            precision="bf16" if self.bf16 else "fp32",
            max_model_len=context,
            engine=engine,
            extra_body={} if thinking is None else variables,
        )

    def model_argument(self, name: str, path: str, context: int) -> ModelArgument:
        """Describe it for a shard, whose key must stay the same on a GPU with less room."""
        model = ModelArgument.of(name, self.served(path, context))
        identity = model.identity | {"context": min(context, self.max_positions)}
        return model.model_copy(update={"identity": identity})

    def generation_s(self, count: int, lengths: Lengths, engines: int = 1) -> float:
        """Estimate the time in which `engines` engines answer `count` prompts between them."""
        if not count:
            return 0.0
        rollout = self.engine.model_dump() | {"engines": min(engines, count)}
        return _sampling_s(self.student, self.hardware, self.precision, count, lengths, **rollout)

    def reading_s(self, count: int, tokens: float) -> float:
        """Estimate the time in which one engine scores `count` texts of this length."""
        width = self.engine.tp if self.on_gpu else self.engine.threads
        rate = self.hardware.flops * self.hardware.pass_share * width
        return count * forward_flops(self.student, tokens, tokens) / rate

    def shards_s(self, count: int, work_s: float) -> float:
        """Estimate the time of `count` shards that each start an engine and work for `work_s`."""
        return math.ceil(count / self.workers) * (self.defaults.engine_start_s + work_s)

    def group_s(self, count: int, work_s: float) -> float:
        """Estimate the same for shards that share processes where the memory allows it."""
        reloads = max(0, math.ceil(count / self.workers) - 1) if self.can_reload else 0
        saved_s = reloads * (1 - RELOAD_SHARE) * self.defaults.engine_start_s
        return self.shards_s(count, work_s) - saved_s

    def training_layout(self, tree: Mapping[str, Any], lengths: Lengths) -> TrainingLayout:
        """Find the layout of a run, which trains LoRA adapters if all weights need too much memory.

        Raises `ValueError` if no layout fits.
        """
        hardware = self.hardware
        for group in self._alternatives("rollout" in tree):
            layouts = []
            for settings in group:
                config = parse(RunConfig, apply_overrides(tree, settings))
                job = self._job(config, lengths, hardware)
                if (best := quickest(job)) is not None:
                    layout = TrainingLayout(
                        overrides=settings | _layout_settings(best.config),
                        step_s=sum(step_seconds(best).values()),
                        trainer_bytes=sum(trainer_memory(best).values()),
                        host_bytes=node_memory(best),
                    )
                    layouts.append(layout)
            if layouts:
                return min(layouts, key=lambda layout: layout.step_s)
        place = f"GPUs of {hardware.memory / 1e9:.0f} GB" if self.on_gpu else "this memory"
        advice = "Raise --gpus or --nodes."
        if job.host_limit is not None:
            place += f" and for the host's memory, of which {job.host_limit}"
            advice = "Raise --gpus or --nodes, or use more host memory."
        raise ValueError(
            f"Training does not fit in memory: no layout is small enough for {place}. "
            f"{' '.join([*problems(job), advice])}"
        )

    def _alternatives(self, has_engines: bool) -> Iterator[list[dict[str, Any]]]:
        """Yield groups of settings to compare. A group is tried if no earlier one fits."""
        cluster = self.config.cluster
        size = {
            "cluster.nodes": cluster.nodes,
            "cluster.gpus_per_node": cluster.gpus_per_node,
            "cluster.rollout_nodes": 0,
        }
        placements: list[dict[str, Any]] = [{}]
        if has_engines and self.on_gpu:
            placements += (COLOCATED | {"rollout.memory_fraction": f} for f in COLOCATED_FRACTIONS)
        students = [{}, ADAPTERS]
        if self.on_gpu and not has_engines:
            students = [one | way for one in (*students, SMALL_ADAPTERS) for way in ({}, OFFLOAD)]
        if self.config.train_lora:
            students = [one for one in students if "student.lora" in one]
        for student in students:
            own = dict(student)
            if "student.lora" in own and (targets := lora_targets(self.student)) != ("all",):
                own["student.lora"] = own["student.lora"] | {"targets": [*targets]}
            yield [size | own | placement for placement in placements]

    def _job(self, config: RunConfig, lengths: Lengths, hardware: Hardware) -> PlannedJob:
        teachers = {
            name: self.base if teacher.path == self.config.base else self.student
            for name, teacher in config.teachers.items()
        }
        return PlannedJob(
            config=config,
            student=self.student,
            teachers=teachers,
            lengths=lengths,
            hardware=hardware,
            layout=ONE_PROCESS,
            kept=kept_fraction(config),
            host_limit=self.host_limit if self.on_gpu else None,  # For CPUs, it is in `hardware`.
        )


def machine_for(machine: Machine, model: str) -> Machine:
    """Return the machine with another model as its only one."""
    spec = None
    with suppress(ValueError):  # vLLM serves more architectures than we can read.
        if not declared_quantization(resolve_model(model, files=["config.json"])):
            spec = spec_of(model)
    spec = spec or _of_same_size(machine.base, resolve_model(model))
    return replace(machine, student=spec, base=spec)


def _of_same_size(spec: ModelSpec, model: Path) -> ModelSpec:
    """Scale an architecture's depth to the size of a model's 16-bit weights."""
    parameters = sum(file.stat().st_size for file in model.glob("*.safetensors")) / 2
    depth = math.ceil(spec.num_layers * parameters / spec.num_parameters)
    depth = depth or spec.num_layers  # A dry run downloads no weights.
    return replace(spec, num_layers=depth, layers=(spec.layers * depth)[:depth])


def shard_maker(machine: Machine) -> ShardMaker:
    """Return the maker of shards that each have one engine's share of the machine."""
    return ShardMaker(gpu=machine.on_gpu, threads=machine.engine.threads)


@lru_cache(maxsize=4096)  # The search for a plan repeats its estimates many times.
def _sampling_s(
    model: ModelSpec,
    hardware: Hardware,
    precision: str,
    count: int,
    lengths: Lengths,
    **rollout: float,
) -> float:
    """Estimate the rollout time of a training step with `count` prompts."""
    tree = {
        "name": "estimate",
        "steps": 1,
        "precision": precision,
        "student": {"path": "model"},
        "teachers": {"model": {"path": "model"}},
        "algorithm": {"kind": "mopd", "branches": {"all": {"pool": "all", "teacher": "model"}}},
        "data": {"pools": {"all": {"sources": []}}},
        "batch": {"size": count},
        "rollout": rollout,
    }
    job = PlannedJob(
        config=parse(RunConfig, tree),
        student=model,
        teachers={"model": model},
        lengths=lengths,
        hardware=hardware,
        layout=ONE_PROCESS,
    )
    return step_seconds(job)["rollout"]


def _layout_settings(config: RunConfig) -> dict[str, Any]:
    settings: dict[str, Any] = {
        "batch.micro_batch_tokens": config.batch.micro_batch_tokens,
        "parallel": config.parallel.model_dump(exclude_defaults=True),
        "cluster.rollout_nodes": config.cluster.rollout_nodes,
    }
    if config.rollout is not None:
        engines = config.rollout.model_dump(include={"engines", "tp", "placement"})
        settings |= {f"rollout.{key}": value for key, value in engines.items()}
    return settings
