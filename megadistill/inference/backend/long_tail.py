"""The vLLM arguments for a run's long-tail settings. This module does not import vLLM."""

from collections.abc import Mapping
from typing import Any

from megadistill.config import RunConfig
from megadistill.config.long_tail import LongTailConfig, SpeculativeConfig
from megadistill.models.resolve import resolve_model


def loop_detection(rollout: LongTailConfig) -> dict[str, int] | None:
    """Return the fields of vLLM's `RepetitionDetectionParams`, or None to let loops run."""
    if not rollout.stop_loops:
        return None
    loops = rollout.loops
    # Every shorter period has a multiple in the upper half of the range. Checking only that half
    # takes half the time, and spares short repetitions such as the zeros of a number.
    return {
        "min_pattern_size": loops.max_period // 2 + 1,
        "max_pattern_size": loops.max_period,
        "min_count": loops.repeats,
    }


def with_long_tail(arguments: Mapping[str, Any], config: RunConfig) -> dict[str, Any]:
    """Add the run's long-tail settings and `vllm_options` to arguments for vLLM's `EngineArgs`."""
    rollout = config.rollout
    assert rollout is not None, "an engine needs config.rollout"
    added: dict[str, Any] = {}
    if rollout.kv_cache_dtype != "auto":
        # The scales are 1 for an unquantized model, and vLLM sets them to 1 again at each update.
        added["kv_cache_dtype"] = rollout.kv_cache_dtype
    if rollout.prefix_caching:
        added["enable_prefix_caching"] = True
    if rollout.speculative is not None:
        added["speculative_config"] = _speculative_config(rollout.speculative)
    return _merge({**arguments, **added}, rollout.vllm_options)


def _speculative_config(draft: SpeculativeConfig) -> dict[str, Any]:
    fields = {"method": draft.method, "num_speculative_tokens": draft.tokens}
    if draft.path is None:
        return fields
    return fields | {"model": str(resolve_model(draft.path, key="rollout.speculative.path"))}


def _merge(base: Mapping[str, Any], top: Mapping[str, Any]) -> dict[str, Any]:
    """Merge nested mappings, so that a user's `compilation_config` keeps the keys that we set."""
    merged = dict(base)
    for key, value in top.items():
        merged[key] = _merge(base.get(key) or {}, value) if isinstance(value, dict) else value
    return merged
