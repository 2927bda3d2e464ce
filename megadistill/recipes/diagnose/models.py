"""Reads a model's identity, context length and engine size from its files."""

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.model_hashing import exact_hash
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.inference import EngineConfig
from megadistill.config.work import LimitsConfig
from megadistill.inference.backend.model_files import kv_cache_bytes, read_model_config
from megadistill.inference.backend.vllm_arguments import CPU_BLOCK
from megadistill.launch.workflow.shards import Shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.architectures.families import WRAPPERS, is_supported, read_spec
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.weight_files import read_header, weight_map
from megadistill.trainer.planning.gpus import local_gpu, requested_gpu
from megadistill.trainer.preflight import engine_problems

GIB = 2**30
DEFAULT_POSITIONS = 2048
"""The context that is assumed for a model whose config does not state one."""
CPU_SEQUENCES = 128
CPU_CACHED_TOKENS = 256 * CPU_SEQUENCES
MAX_CPU_CACHE_BYTES = 4 * GIB
"""The largest KV cache on a CPU, unless a single sequence needs more."""
PROCESS_BYTES = 2 * GIB
WEIGHTS_SHARE = 0.6
"""The largest fraction of an engine's GPU memory that the weights fill, given enough GPUs."""
TIGHT_FRACTION = 0.95
"""The fraction of a GPU's memory that an engine takes if the weights fill more than that."""
CORE_FLOPS = 8e10
DECODING_COST = 3
"""The assumed time to generate a token, relative to reading one."""
START_S = {False: 30.0, True: 120.0}
"""The assumed time to start an engine, by whether it uses GPUs."""


def weights_hash(model: str) -> str:
    """Identify the files that a model's name stands for now."""
    return exact_hash(resolve_model(model))


def max_positions(model: str) -> int:
    """Return the length of a model's context."""
    directory = resolve_model(model)
    config = read_model_config(directory)
    if wrapper := WRAPPERS.get(read_settings(directory / "config.json").get("model_type", "")):
        config = {**wrapper.defaults, **config}  # Gemma 3's published configs omit the context.
    return int(config.get("max_position_embeddings", config.get("n_positions", DEFAULT_POSITIONS)))


@dataclass(frozen=True, slots=True, kw_only=True)
class EnginePlan:
    """The engine that each of the two models gets."""

    engine: EngineConfig
    concurrency: int
    """How many of them run at once."""
    start_s: float
    token_s: float
    """The modeled time to read one token."""

    def seconds(self, prompt_tokens: int, answer_tokens: int) -> float:
        """Roughly estimate the time for both models, given the tokens of each."""
        work_s = self.token_s * (prompt_tokens + DECODING_COST * answer_tokens)
        return 2 / self.concurrency * (self.start_s + work_s)

    def stage(
        self, config: DiagnosisConfig, name: str, shards: Sequence[Shard[Any]]
    ) -> ShardedStage:
        """Create a stage whose shards each start such an engine."""
        return ShardedStage(
            name=name,
            root=config.root / "stages" / name,
            shards=shards,
            limits=LimitsConfig(concurrency=self.concurrency),
            cluster=config.cluster,
            job_name=f"{config.root.name}-{name}",
        )


def plan_engines(config: DiagnosisConfig, context: int) -> EnginePlan:
    """Size the engines so that the models run side by side if the machine has room for both."""
    models = [resolve_model(name) for name in (config.base, config.model)]
    parameters = max(map(_count_parameters, models))
    cluster = config.cluster
    if config.on_gpu:
        hardware = (requested_gpu if config.slurm else local_gpu)(cluster).hardware
        needed = 2 * parameters / (WEIGHTS_SHARE * hardware.memory)
        engine = config.engine or _gpu_engine(models, needed, cluster.gpus_per_node)
        has_room_for_both = config.slurm or 2 * engine.tp <= cluster.gpus_per_node
        flops = hardware.flops * hardware.pass_share * engine.tp
    else:
        cache_gib = math.ceil(max(_cpu_cache_bytes(model, context) for model in models) / GIB)
        engine_bytes = 4 * parameters + cache_gib * GIB + PROCESS_BYTES
        cores = len(os.sched_getaffinity(0))
        has_memory = 2 * engine_bytes <= 0.8 * psutil.virtual_memory().total
        has_room_for_both = config.slurm or (cores > 1 and has_memory)
        threads = cores // 2 if has_room_for_both else cores
        engine = config.engine or EngineConfig(
            max_num_seqs=CPU_SEQUENCES,
            kv_cache_gib=cache_gib,
            threads=(cluster.cpus_per_node or 1) if config.slurm else threads,
        )
        flops = CORE_FLOPS * engine.threads
    return EnginePlan(
        engine=engine,
        concurrency=2 if has_room_for_both else 1,
        start_s=START_S[config.on_gpu],
        token_s=2 * parameters / flops,
    )


def _count_parameters(model: Path) -> int:
    headers = (read_header(model / name) for name in set(weight_map(model).values()))
    return sum(math.prod(tensor.shape) for header in headers for tensor in header.values())


def _gpu_engine(models: Sequence[Path], needed_gpus: float, gpus: int) -> EngineConfig:
    specs = [read_spec(model) for model in models if is_supported(model)]
    powers = [1 << power for power in range(gpus.bit_length())]
    sizes = [tp for tp in powers if not any(engine_problems(spec, tp) for spec in specs)]
    if sizes[-1] < needed_gpus:
        return EngineConfig(tp=sizes[-1], memory_fraction=TIGHT_FRACTION)
    return EngineConfig(tp=next(tp for tp in sizes if tp >= needed_gpus))


def _cpu_cache_bytes(model: Path, context: int) -> int:
    wanted = min(kv_cache_bytes(model, CPU_CACHED_TOKENS, 4), MAX_CPU_CACHE_BYTES)
    # A sequence is rounded up to whole blocks, and vLLM leaves one block empty.
    longest = min(context, max_positions(str(model))) + 2 * CPU_BLOCK
    return max(wanted, kv_cache_bytes(model, longest, 4)) if is_supported(model) else wanted
