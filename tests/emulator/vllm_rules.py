"""Applies the restrictions of vLLM's CUDA build, on an H100 without a toolkit, to its CPU build."""

import json
import os
from pathlib import Path

STEP_TOKENS = {"LLM_CLASS": 16384, "OPENAI_API_SERVER": 8192}
"""The default `max_num_batched_tokens` by usage context."""
MAX_BIASED_TOKENS = 1024


def check_engine(arguments, context):
    """Raise if an engine could not start with these `EngineArgs` in the named usage context."""
    config = json.loads((Path(arguments.model) / "config.json").read_text())
    layers = config.get("text_config", config).get("layer_types") or ()
    if "linear_attention" in layers and arguments.dtype == "float32":
        raise RuntimeError("The GPU kernels of Gated DeltaNet do not support float32.")
    can_compile = os.environ.get("CUDA_HOME") != os.devnull
    if "linear_attention" in layers and (can_compile or arguments.gdn_prefill_backend != "triton"):
        raise RuntimeError("FlashInfer would compile the kernels of Gated DeltaNet or its norms.")
    is_block_fp8 = "weight_block_size" in (config.get("quantization_config") or {})
    if is_block_fp8 and os.environ.get("VLLM_USE_DEEP_GEMM") != "0":
        raise RuntimeError("DeepGEMM found no nvcc to compile its kernels with.")
    if context not in STEP_TOKENS:
        raise RuntimeError(f"In the usage context {context}, a step has only 2,048 tokens.")
    budget = arguments.max_num_batched_tokens or STEP_TOKENS[context]
    if budget < arguments.max_num_seqs:
        raise RuntimeError(f"max_num_batched_tokens ({budget}) is less than max_num_seqs.")


def check_requests(scheduled):
    """Raise if the GPU's model runner would reject one of a step's new requests."""
    for request in scheduled.scheduled_new_reqs:
        if len(request.sampling_params.logit_bias or ()) > MAX_BIASED_TOKENS:
            raise RuntimeError(f"A logit bias may have at most {MAX_BIASED_TOKENS} tokens.")
