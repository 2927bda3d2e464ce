"""The size of a colocated engine's KV cache, which leaves the trainer what sampling cannot use."""

import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megadistill.config import RunConfig
from megadistill.inference.backend.model_files import kv_cache_bytes
from megadistill.inference.rollout.wire import EPISODES_PER_SLOT
from megadistill.models.architectures.families import read_spec
from megadistill.models.weights.weight_files import weight_paths

if TYPE_CHECKING:
    from megadistill.inference.backend.vllm_arguments import EngineSettings

ENGINE_BYTES = 4e9
"""GPU memory that vLLM uses besides the weights and the KV cache, in bytes."""
SPARE_TOKENS = 128
"""An allowance per sequence for its partly filled block, and for the tokens of drafts."""
MIN_CACHE_BYTES = 1 << 30
"""The smallest cache, which also has room for the batches with which vLLM warms up."""


def cached_sequences(config: RunConfig) -> int:
    """Count the sequences that one engine has in its KV cache at once during a step."""
    rollout = config.rollout
    assert rollout is not None
    if config.algorithm.environments:
        return EPISODES_PER_SLOT * rollout.max_num_seqs
    if rollout.tail == "carry" or config.algorithm.generating_branches:
        return rollout.max_num_seqs
    per_engine = math.ceil(config.batch.size * config.batch.responses / rollout.engines)
    return min(per_engine, rollout.max_num_seqs)


def cache_arguments(config: RunConfig, settings: EngineSettings, gpu_bytes: int) -> dict[str, Any]:
    """Return the `EngineArgs` for a cache that just holds those sequences at their full length.

    They are empty if that exceeds `memory_fraction`, in which case vLLM measures what it may take.
    """
    rollout = config.rollout
    assert rollout is not None
    if rollout.speculative is not None:
        return {}  # A draft has its own weights and cache.
    spec = read_spec(settings.model)
    value_bytes = 4 if settings.precision == "fp32" else 2
    sequence = kv_cache_bytes(settings.model, settings.max_model_len + SPARE_TOKENS, value_bytes)
    # Each GPU holds at least one whole KV head, and a latent cache is not split at all.
    shards = 1 if spec.latent else min(rollout.tp, *(own.num_kv_heads for own in spec.layer_specs))
    # vLLM does not start unless every running sequence has a place for its recurrent states.
    count = rollout.max_num_seqs if spec.recurrent else cached_sequences(config)
    cache = max((count + 1) * sequence // shards, MIN_CACHE_BYTES)
    stored = sum(Path(file).stat().st_size for file in weight_paths(settings.model))
    weights = max(stored, spec.num_parameters * value_bytes) / rollout.tp
    fraction = (weights + cache + ENGINE_BYTES) / gpu_bytes
    if fraction > rollout.memory_fraction:
        return {}
    # vLLM still checks that this fraction is free.
    return {"kv_cache_memory_bytes": cache, "gpu_memory_utilization": fraction}
