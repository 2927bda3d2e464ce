"""Starts a vLLM engine in this process."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from vllm import envs
from vllm.engine.arg_utils import EngineArgs
from vllm.usage.usage_lib import UsageContext
from vllm.v1.engine.llm_engine import LLMEngine

from megadistill.inference.backend.vllm_sockets import shorten_socket_paths
from megadistill.inference.backend.vllm_wrappers import register_text_model


def start_vllm(arguments: Mapping[str, Any]) -> LLMEngine:
    """Start an engine from the keyword arguments for vLLM's `EngineArgs`."""
    shorten_socket_paths()
    register_text_model(Path(arguments["model"]))
    if hasattr(envs, "VLLM_RELOAD_MODE"):
        # Weight sync reloads layer by layer, and vLLM prepares the model for one mode at startup.
        os.environ["VLLM_RELOAD_MODE"] = "layerwise"
    if hasattr(EngineArgs, "enable_extensible_kv_cache"):
        # That cache is sized from the memory that is free after warmup. It would shrink without an
        # error if a trainer started on the same GPU meanwhile, whereas `plan` counts on its size.
        arguments = {"enable_extensible_kv_cache": False, **arguments}
    # With the default context, a step has 2,048 tokens instead of the number that suits the GPU.
    return LLMEngine.from_engine_args(EngineArgs(**arguments), usage_context=UsageContext.LLM_CLASS)
