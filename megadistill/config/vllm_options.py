"""The vLLM engine arguments that `vllm_options` must not change, and why."""

from fnmatch import fnmatchcase
from typing import Annotated

from pydantic import AfterValidator, JsonValue

SETTINGS = {
    "student.path": "model model_weights revision code_revision hf_config_path tokenizer*",
    "student.lora": "*lora*",
    "precision": "dtype",
    "seed": "seed",
    "rollout.tp": "tensor_parallel_size",
    "rollout.engines": "data_parallel_*",
    "rollout.max_model_len": "max_model_len",
    "rollout.max_num_seqs": "max_num_seqs",
    "rollout.memory_fraction": "gpu_memory_utilization",
    "rollout.placement": "enable_sleep_mode",
    "rollout.kv_cache_dtype": "kv_cache_dtype",
    "rollout.prefix_caching": "enable_prefix_caching",
    "rollout.speculative": "speculative_config spec_*",
    "rollout.replay_routing": "enable_return_routed_experts aux_output_config",
    "rollout.temperature, top_p and top_k": "generation_config override_generation_config",
}
"""A megadistill setting -> patterns of the vLLM arguments that it determines."""

DEPENDENCIES = {
    "engines must sample from the model that the trainer trains": (
        "hf_overrides model_class_overrides model_impl disable_sliding_window runner convert "
        "load_format config_format ignore_patterns logits_processors watermark_config "
        "diffusion_config kv_sharing_fast_prefill"
    ),
    "weight sync depends on it": (
        "quantization* weight_transfer_config worker_cls worker_extension_cls enable_eplb "
        "enable_elastic_ep enable_ep_weight_filter"
    ),
    "the engine's GPUs and processes come from the run's layout": (
        "pipeline_parallel_size prefill_context_parallel_size nnodes node_rank master_* device_ids "
        "distributed_executor_backend"
    ),
    "every sampled token must be returned at once, with its log-prob": (
        "logprobs_mode max_logprobs stream_interval scheduler_cls max_num_queued_* "
        "skip_tokenizer_init"
    ),
    "a KV cache outside the engine is not reset at weight updates": (
        "kv_transfer_config kv_offloading_*"
    ),
    "megadistill writes the engine's log": "disable_log_stats use_tqdm_on_load",
    "the config is stored in the run directory; set $HF_TOKEN instead": "hf_token",
}
"""A reason -> patterns of the vLLM arguments that are rejected for it."""


TEACHER_SETTINGS = {
    "path": "model model_weights revision code_revision hf_config_path tokenizer*",
    "precision": "dtype",
    "serve.tp": "tensor_parallel_size",
    "serve.replicas": "data_parallel_*",
    "serve.max_model_len": "max_model_len",
    "serve.max_num_seqs": "max_num_seqs",
    "serve.memory_fraction": "gpu_memory_utilization",
}
"""Like `SETTINGS`, for a served teacher."""

TEACHER_DEPENDENCIES = {
    "the teacher must return the exact log-probs of its prompts": (
        "logprobs_mode max_logprobs speculative_config spec_* kv_sharing_fast_prefill runner "
        "convert skip_tokenizer_init"
    ),
    "the server's GPUs and processes come from the run's layout": (
        "pipeline_parallel_size prefill_context_parallel_size nnodes node_rank master_* device_ids "
        "distributed_executor_backend"
    ),
    "the config is stored in the run directory; set $HF_TOKEN instead": "hf_token",
}
"""Like `DEPENDENCIES`, for a served teacher."""


def why_reserved(name: str) -> str | None:
    """Return why a vLLM argument cannot be passed through, or None if it can."""
    return _why_reserved(name, SETTINGS, DEPENDENCIES)


def why_reserved_for_teacher(name: str) -> str | None:
    """Return why a vLLM argument cannot be passed to a served teacher, or None if it can."""
    return _why_reserved(name, TEACHER_SETTINGS, TEACHER_DEPENDENCIES)


def _why_reserved(name: str, settings: dict[str, str], dependencies: dict[str, str]) -> str | None:
    for setting, patterns in settings.items():
        if _matches(name, patterns):
            return f"megadistill sets this vLLM option; use {setting} instead"
    for reason, patterns in dependencies.items():
        if _matches(name, patterns):
            return f"this vLLM option cannot be changed, because {reason}"
    return None


def _matches(name: str, patterns: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns.split())


def _reject_reserved(options: dict[str, JsonValue]) -> dict[str, JsonValue]:
    if problems := [f"{name}: {why}" for name in options if (why := why_reserved(name))]:
        raise ValueError("\n".join(problems))
    return options


VllmOptions = Annotated[dict[str, JsonValue], AfterValidator(_reject_reserved)]
"""Keyword arguments for vLLM's `EngineArgs`. Preflight checks their names and types."""
