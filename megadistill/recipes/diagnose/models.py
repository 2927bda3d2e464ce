"""Reads a model's identity, context length and engine size from its files."""

import math
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.model_hashing import exact_hash
from megadistill.config.cluster import ClusterConfig
from megadistill.config.inference import EngineConfig
from megadistill.inference.backend.model_files import kv_cache_bytes, read_model_config
from megadistill.inference.backend.vllm_arguments import CPU_BLOCK
from megadistill.models.architectures.families import WRAPPERS, is_supported, read_spec
from megadistill.models.architectures.quantization import declared_quantization
from megadistill.models.resolve import resolve_model
from megadistill.trainer.planning.gpus import local_gpu, requested_gpu
from megadistill.trainer.planning.host_limit import requested_memory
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


def plan_engines(
    names: Sequence[str], context: int, cluster: ClusterConfig, *, slurm: bool, most: int
) -> tuple[EngineConfig, int]:
    """Size an engine for any of these models, and count up to `most` that a node runs at once."""
    models = [resolve_model(name) for name in names]
    parameters = max(map(count_parameters, models))
    if cluster.gpus_per_node:
        needed = 2 * parameters / (WEIGHTS_SHARE * device_memory(cluster, slurm=slurm))
        engine = _gpu_engine(models, needed, cluster.gpus_per_node)
        return engine, min(most, cluster.gpus_per_node // engine.tp)
    cache_gib = math.ceil(max(_cpu_cache_bytes(model, context) for model in models) / GIB)
    engine_bytes = 4 * parameters + cache_gib * GIB + PROCESS_BYTES
    fitting = int(0.8 * device_memory(cluster, slurm=slurm) // engine_bytes)
    cores = (cluster.cpus_per_node or 1) if slurm else len(os.sched_getaffinity(0))
    count = max(1, min(most, cores, fitting))
    engine = EngineConfig(
        max_num_seqs=CPU_SEQUENCES, kv_cache_gib=cache_gib, threads=cores // count
    )
    return engine, count


def device_memory(cluster: ClusterConfig, *, slurm: bool) -> float:
    """Return the bytes of one GPU's memory, or else of the machine's."""
    if cluster.gpus_per_node:
        return (requested_gpu if slurm else local_gpu)(cluster).hardware.memory
    limit = requested_memory(cluster) if slurm else None
    return limit.num_bytes if limit else psutil.virtual_memory().total


def count_parameters(model: Path) -> int:
    """Count a model's parameters. If only vLLM knows its architecture, assume 16-bit weights."""
    with suppress(ValueError):
        if not declared_quantization(model):
            return read_spec(model).num_parameters
    return sum(file.stat().st_size for file in model.glob("*.safetensors")) // 2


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
