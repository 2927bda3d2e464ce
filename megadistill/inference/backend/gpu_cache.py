"""The size of a colocated engine's KV cache, which leaves the trainer what sampling cannot use."""

import math
from dataclasses import dataclass

from megadistill.config import RunConfig
from megadistill.inference.rollout.wire import EPISODES_PER_SLOT
from megadistill.models.architectures.model_spec import ModelSpec

ENGINE_BYTES = 4e9
"""GPU memory that vLLM uses besides the weights and the KV cache, in bytes."""
SPARE_TOKENS = 128
"""An allowance per sequence for its partly filled block."""
MIN_CACHE_BYTES = 1 << 30
"""The smallest cache, which also has room for the batches with which vLLM warms up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineShare:
    """The memory fraction and the KV cache size of a colocated engine, per GPU."""

    fraction: float
    cache_bytes: int | None = None
    """If None, vLLM measures how much of `fraction` is left for the cache."""


def engine_share(
    spec: ModelSpec, config: RunConfig, weights_bytes: float, gpu_bytes: float
) -> EngineShare:
    """Size the cache for a step's sequences at their full length, up to `memory_fraction`."""
    rollout = config.rollout
    assert rollout is not None
    precision = config.student.precision or config.precision
    value_bytes = 1 if rollout.kv_cache_dtype == "fp8" else 4 if precision == "fp32" else 2
    tokens = (_cached_sequences(config) + 1) * (config.context + SPARE_TOKENS)
    total = tokens * spec.cached_values(rollout.tp) * value_bytes
    if spec.recurrent:
        # Every layer's pages are as large as an fp32 state, and a sequence needs two more than
        # its tokens fill. vLLM does not start unless `max_num_seqs` sequences have them.
        total += (rollout.max_num_seqs + 1) * spec.num_layers * 2 * 4 * spec.recurrent.state_size
    cache = max(total // rollout.tp, MIN_CACHE_BYTES)
    fraction = (weights_bytes / rollout.tp + cache + ENGINE_BYTES) / gpu_bytes
    if fraction > rollout.memory_fraction or rollout.speculative:  # A draft's needs are unknown.
        return EngineShare(fraction=rollout.memory_fraction)
    return EngineShare(fraction=fraction, cache_bytes=cache)


def _cached_sequences(config: RunConfig) -> int:
    """Count the sequences that one engine has in its KV cache at once during a step."""
    rollout = config.rollout
    assert rollout is not None
    if config.algorithm.environments:
        return EPISODES_PER_SLOT * rollout.max_num_seqs
    if rollout.tail == "carry" or config.algorithm.generating_branches:
        return rollout.max_num_seqs
    per_engine = math.ceil(config.batch.size * config.batch.responses / rollout.engines)
    return min(per_engine, rollout.max_num_seqs)
