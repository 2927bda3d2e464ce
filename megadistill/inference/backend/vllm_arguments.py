"""The arguments and environment for every vLLM engine and server that megadistill starts.

This module imports neither vLLM nor torch, because both read the environment on import.
"""

import importlib.util
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, Self

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.processor import multiplies_bf16
from megadistill.common.utils.text_config import TEXT_CONFIG, is_wrapper, text_config
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.inference.backend.model_files import (
    has_delta_net,
    has_multimodal_class,
    is_recurrent,
    kv_cache_bytes,
)
from megadistill.inference.rollout.wire import EPISODES_PER_SLOT
from megadistill.models.architectures.families import is_supported, text_family
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.weight_files import INDEX_FILE

CPU_BLOCK = 128
"""Tokens per block of vLLM's KV cache on a CPU."""
MIN_CPU_BLOCK = 32
"""The smallest block that vLLM's attention supports on a CPU."""
PREFILL_TOKENS = 2048
"""Maximum prompt tokens per engine step on a CPU; raised to the context length if that is more."""
MIN_DEFAULT_STEP_TOKENS = 2048
MAX_DEFAULT_STEP_TOKENS = 16384
"""The range of vLLM's default number of tokens per engine step, which depends on the GPU."""
DTYPES = {"fp32": "float32", "bf16": "bfloat16"}
BYTES = {"float32": 4, "bfloat16": 2}
IN_PROCESS = {
    # Input and output are token IDs, and the EOS IDs are read from the model's files.
    "skip_tokenizer_init": True,
    "disable_log_stats": True,
    "use_tqdm_on_load": False,
}
"""Additional arguments for an engine that runs in this process, without vLLM's server."""
IMPLIED_SETTINGS: dict[str, dict[str, Any]] = {
    "deepseek_v3": {"topk_method": "noaux_tc", "scoring_func": "sigmoid"},
    "glm4_moe_lite": {"first_k_dense_replace": 1},
}
"""Settings of the published configs that vLLM needs, but that transformers does not write."""
FLASHINFER_ALL_REDUCE = "VLLM_ALLREDUCE_USE_FLASHINFER"
FLASHINFER_SAMPLER = "VLLM_USE_FLASHINFER_SAMPLER"
FLASHINFER_FP8 = "VLLM_BLOCKSCALE_FP8_GEMM_FLASHINFER"
FLASHINFER_SWITCHES = (FLASHINFER_ALL_REDUCE, FLASHINFER_SAMPLER, FLASHINFER_FP8)
DEEP_GEMM = "VLLM_USE_DEEP_GEMM"


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineSettings:
    """A model and the resource limits of its engine."""

    model: Path
    precision: Literal["bf16", "fp32"]
    max_model_len: int
    gpu: bool
    limits: EngineConfig
    prefix_cache: bool = False
    """Whether a CPU engine computes shared prefixes once, as vLLM does on GPUs by default."""
    max_image_tokens: int | None = None
    """The limit on each image's tokens, or None to leave out any vision tower."""

    @classmethod
    def of(cls, model: ServedConfig, *, gpu: bool, max_model_len: int | None = None) -> Self:
        """Build the settings for a served model. Raises `ValueError` if it cannot be found."""
        return cls(
            model=resolve_model(model.path),
            precision=model.precision,
            max_model_len=max_model_len or model.max_model_len,
            gpu=gpu,
            limits=model.engine,
        )

    def with_prefix_cache(self) -> Self:
        """Turn the prefix cache on, if a CPU engine supports it for this model."""
        # vLLM caches recurrent layers only with chunked prefill, which our CPU engines turn off.
        return replace(self, prefix_cache=is_supported(self.model) and not is_recurrent(self.model))


def vllm_arguments(settings: EngineSettings) -> dict[str, Any]:
    """Build the keyword arguments for vLLM's `EngineArgs`, except the model."""
    limits = settings.limits
    # On a CPU without bf16 instructions, fp32 matmuls on the same weights are six times faster.
    needs_fp32 = not settings.gpu and not multiplies_bf16()
    dtype = "float32" if needs_fp32 else DTYPES[settings.precision]
    if has_delta_net(settings.model):
        dtype = "bfloat16"  # None of vLLM's kernels for these layers supports fp32.
    arguments: dict[str, Any] = {
        "dtype": dtype,
        "max_model_len": settings.max_model_len,
        "max_num_seqs": limits.max_num_seqs,
        "tensor_parallel_size": limits.tp,
        "generation_config": "vllm",
    }
    if (
        any(settings.model.glob("consolidated*.safetensors"))
        and (settings.model / INDEX_FILE).exists()
    ):
        # vLLM would prefer Mistral's copy of the model to the files that everything else reads.
        arguments |= {"load_format": "hf", "config_format": "hf"}
    arguments |= _text_model_arguments(settings.model)
    if settings.gpu:
        arguments["gpu_memory_utilization"] = limits.memory_fraction
        if budget := step_tokens(limits):
            arguments["max_num_batched_tokens"] = budget
        if limits.tp > 1 and flashinfer_switches().get(FLASHINFER_ALL_REDUCE) == "0":
            # This fusion calls FlashInfer's all-reduce regardless of the variable.
            arguments["compilation_config"] = {"pass_config": {"fuse_allreduce_rms": False}}
        if _has_unquantized_experts(settings.model) and not has_flashinfer_kernels():
            # On an H100, vLLM 0.36 would otherwise compile FlashInfer's kernels for them.
            arguments["moe_backend"] = "triton"
        if has_delta_net(settings.model) and not has_flashinfer_kernels():
            # On Hopper, vLLM chooses FlashInfer's kernel even if FlashInfer cannot compile it.
            arguments["gdn_prefill_backend"] = "triton"
        return arguments
    if "kv_lora_rank" in text_config(read_settings(settings.model / "config.json")):
        # The CPU kernel ignores the stride between the heads of latent attention's rotated part.
        arguments["compilation_config"] = {"custom_ops": ["-rotary_embedding"]}
        # On CPUs with AMX, vLLM would choose a backend that rejects fp32 and discards weights.
        arguments["attention_backend"] = "CPU_MLA"
    if settings.prefix_cache:  # Only full blocks are cached, and most shared prefixes are short.
        arguments["block_size"] = MIN_CPU_BLOCK
    # Reserve no more KV cache than the running sequences can fill.
    tokens = CPU_BLOCK * -(-settings.max_model_len // CPU_BLOCK)
    needed = limits.max_num_seqs * kv_cache_bytes(settings.model, tokens, BYTES[dtype])
    needed += kv_cache_bytes(
        settings.model, CPU_BLOCK, BYTES[dtype]
    )  # vLLM leaves one block empty.
    return arguments | {
        "kv_cache_memory_bytes": min(limits.kv_cache_gib << 30, needed),
        "enforce_eager": True,
        # Chunked prefill makes vLLM rewind its sampling generator, which a CPU generator cannot do.
        "enable_chunked_prefill": False,
        "enable_prefix_caching": settings.prefix_cache,
        "max_num_batched_tokens": max(settings.max_model_len, PREFILL_TOKENS),
    }


def multi_turn_arguments(settings: EngineSettings) -> dict[str, Any]:
    """Return the changes to `vllm_arguments` that keep earlier turns in the prefix cache."""
    if settings.gpu:
        return {"enable_prefix_caching": True}
    if is_recurrent(settings.model):
        return {}  # Caching these layers' states needs chunked prefill.
    needed = EPISODES_PER_SLOT * vllm_arguments(settings)["kv_cache_memory_bytes"]
    return {
        "enable_prefix_caching": True,
        # Only full blocks are cached, so each turn computes the last partial one again.
        "block_size": MIN_CPU_BLOCK,
        "kv_cache_memory_bytes": min(settings.limits.kv_cache_gib << 30, needed),
    }


def step_tokens(limits: EngineConfig) -> int | None:
    """Return the tokens per step of a GPU engine, or None if vLLM's default is enough.

    vLLM does not start unless a step has room for one token of every running sequence.
    """
    if limits.max_num_seqs <= MIN_DEFAULT_STEP_TOKENS:
        return None
    return max(limits.max_num_seqs, MAX_DEFAULT_STEP_TOKENS)


def _has_unquantized_experts(model: Path) -> bool:
    config = read_settings(model / "config.json")
    counts = map(text_config(config).get, ("num_experts", "num_local_experts", "n_routed_experts"))
    return any(counts) and not config.get("quantization_config")


def _text_model_arguments(model: Path) -> dict[str, Any]:
    """Leave out a multimodal model's encoders, and add settings that vLLM reads elsewhere."""
    config = read_settings(model / "config.json")
    arguments: dict[str, Any] = {"language_model_only": True} if is_wrapper(config) else {}
    rope = text_config(config).get("rope_parameters") or {}
    if text_family(config) == "ministral3" and (beta := rope.get("llama_4_scaling_beta")):
        # vLLM scales the queries only if it finds this setting of Mistral's own format.
        key = "original_max_position_embeddings"
        override = {"llama_4_scaling": {"beta": beta, key: rope[key]}}
        arguments["hf_overrides"] = {TEXT_CONFIG: override} if is_wrapper(config) else override
    implied = IMPLIED_SETTINGS.get(str(config.get("model_type")), {})
    if missing := {key: value for key, value in implied.items() if key not in config}:
        arguments["hf_overrides"] = missing
    return arguments


def vllm_environment(threads: int, *, gpu: bool) -> dict[str, str]:
    """Return the variables that vLLM, torch and the Hub client read on import."""
    environment = {
        # The engine runs in this process. vLLM starts its own workers if tp > 1.
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        # A GPU engine spends minutes compiling and capturing graphs, and its log should say so.
        "VLLM_LOGGING_LEVEL": os.environ.get("VLLM_LOGGING_LEVEL", "INFO" if gpu else "ERROR"),
        "TOKENIZERS_PARALLELISM": "false",
    }
    if gpu:
        environment |= flashinfer_switches()
        # For FP8 models, vLLM prefers DeepGEMM without checking for the nvcc that it needs.
        environment[DEEP_GEMM] = os.environ.get(DEEP_GEMM, "0")
        if all(environment.get(name) == "0" for name in (*FLASHINFER_SWITCHES, DEEP_GEMM)):
            # Other layers, such as Qwen3.5's norms, use FlashInfer whenever vLLM finds nvcc.
            environment["CUDA_HOME"] = os.devnull
    else:
        environment |= {
            "OMP_NUM_THREADS": str(threads),
            "VLLM_CPU_OMP_THREADS_BIND": "nobind",
            # vLLM compiles one sampler function even in eager mode, which takes 30 s the first time
            # and needs a C++ compiler.
            "TORCHDYNAMO_DISABLE": "1",
        }
    return environment


def has_flashinfer_kernels() -> bool:
    """Return whether `vllm download-kernels` has installed FlashInfer's precompiled kernels."""
    return importlib.util.find_spec("flashinfer_jit_cache") is not None


def flashinfer_switches() -> dict[str, str]:
    """Return the variables that keep FlashInfer from compiling kernels while an engine starts.

    Without its precompiled kernels, FlashInfer runs nvcc for minutes and logs nothing, which counts
    against the startup timeout. vLLM then uses its own sampler, all-reduce and FP8 matmuls instead.
    A value that the user has set is kept.
    """
    defaults = {} if has_flashinfer_kernels() else dict.fromkeys(FLASHINFER_SWITCHES, "0")
    return defaults | {name: os.environ[name] for name in FLASHINFER_SWITCHES if name in os.environ}


def unused_by_vllm(*, gpu: bool, model: Path | None = None) -> list[str]:
    """List the modules that importing vLLM loads but that our engines do not need."""
    # These serve decoding strategies, object detection and audio. CPU runs also compile nothing,
    # but the multimodal classes import the compiler anyway.
    needs_compiler = gpu or (model is not None and has_multimodal_class(model))
    return ["sklearn", "scipy", *([] if needs_compiler else ["torch._inductor.lowering"])]
