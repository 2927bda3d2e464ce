"""Starts a vLLM engine in this process."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from vllm.engine.arg_utils import EngineArgs
from vllm.usage.usage_lib import UsageContext
from vllm.v1.engine.llm_engine import LLMEngine

from megadistill.rollout.backend.vllm_sockets import shorten_socket_paths
from megadistill.rollout.backend.vllm_wrappers import register_text_model


def start_vllm(arguments: Mapping[str, Any]) -> LLMEngine:
    """Start an engine from the keyword arguments for vLLM's `EngineArgs`."""
    shorten_socket_paths()
    register_text_model(Path(arguments["model"]))
    # With the default context, a step has 2,048 tokens instead of the number that suits the GPU.
    return LLMEngine.from_engine_args(EngineArgs(**arguments), usage_context=UsageContext.LLM_CLASS)
