"""Installs each part of the emulator when the library that it belongs to is imported.

Nothing here imports torch, so launchers and other light processes start as fast as they always do.
"""

import importlib
import importlib.util
import json
import os
import sys
from pathlib import Path

from tests.emulator.environment import PLUGINS

ENGINE_MODULES = {
    "megadistill.inference.rollout.vllm_server",
    "megadistill.inference.rollout.teacher_server",
    "tools.bench.step.vllm_side",
}
IN_ENGINE = "EMULATED_GPU_IN_ENGINE"
"""Set in a process that runs vLLM, from which its workers inherit it."""
VLLM_SHARDS = (
    "megadistill.recipes.diagnose.probing:",
    "megadistill.evaluate.generating:",
    "megadistill.evaluate.heldout_metrics:write_texts",
    "megadistill.recipes.fit.answers:",
    "megadistill.recipes.pipeline.evaluation.measuring:",
    "megadistill.recipes.pipeline.mixture.stage:",
    "megadistill.prepare.candidates:",
)
"""The functions of shards that run vLLM in their own process."""


class _AfterImport:
    """A meta path finder that calls a function on a module right after the module has executed."""

    def __init__(self, name, callback):
        self._name = name
        self._callback = callback
        self._searching = False

    def find_spec(self, name, path=None, target=None):
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_then_call(module):
            execute(module)
            self._callback(module)

        spec.loader.exec_module = execute_then_call
        return spec


def after_import(name, callback):
    """Call `callback(module)` as soon as the module `name` has been imported."""
    sys.meta_path.insert(0, _AfterImport(name, callback))


def install():
    """Make this process see emulated GPUs."""
    # torch.compile would generate CPU code for tensors that claim to be on a GPU.
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    after_import("torch", _restore_path)
    if ENGINE_MODULES.intersection(sys.orig_argv) or _shard_entry().startswith(VLLM_SHARDS):
        os.environ[IN_ENGINE] = "1"
    if IN_ENGINE in os.environ:
        after_import("vllm.engine.arg_utils", _part("vllm_cpu", "translate_arguments"))
        after_import("vllm.platforms.cpu", _part("vllm_cpu", "report_gpu_size"))
        after_import("vllm.v1.worker.cpu_worker", _part("vllm_cpu", "account_for_memory"))
        after_import("vllm.v1.worker.gpu_model_runner", _part("vllm_cpu", "skip_rewinding"))
        after_import(
            "megadistill.inference.weight_sync.mapped", _part("vllm_cpu", "open_gpu_buffers")
        )
        after_import(
            "megadistill.inference.weight_sync.broadcast", _part("vllm_cpu", "check_nccl_ranks")
        )
        package = "vllm.distributed.device_communicators"
        after_import(f"{package}.cpu_communicator", _part("vllm_cpu", "reduce_over_gloo"))
        after_import(f"{package}.shm_broadcast", _part("vllm_cpu", "wait_without_spinning"))
    else:
        os.environ["TRITON_INTERPRET"] = "1"
        os.environ["NVTE_PROJECT_BUILDING"] = "1"  # Transformer Engine then loads no CUDA library
        for name in ("runtime", "nccl", "ipc", "tensors"):
            after_import("torch", _part(name, "install"))
        after_import("triton.runtime.interpreter", _part("triton_kernels", "check_launches"))
        after_import("triton.runtime.autotuner", _part("triton_kernels", "skip_autotuning"))
        swiglu = "megatron.core.fusions.fused_swiglu_triton"
        after_import(swiglu, _part("triton_kernels", "widen_swiglu_tiles"))
        after_import("transformer_engine.common", _part("extension", "install"))
    for plugin in filter(None, os.environ.get(PLUGINS, "").split(",")):
        importlib.import_module(plugin)


def _shard_entry():
    """Return the function that this process runs as a shard, or the empty string."""
    if sys.orig_argv[-3:-1] != ["megadistill", "shard"]:
        return ""
    return json.loads((Path(sys.orig_argv[-1]) / "shard.json").read_text())["entry"]


def _restore_path(_torch):
    """Undo `multiprocessing`'s replacement of the path by that of a parent without emulated GPUs."""
    paths = os.environ["PYTHONPATH"].split(os.pathsep)
    sys.path[:0] = [path for path in paths if path not in sys.path]


def _part(module, function):
    def call(imported):
        getattr(importlib.import_module(f"tests.emulator.{module}"), function)(imported)

    return call
