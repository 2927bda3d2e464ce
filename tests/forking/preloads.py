"""The commands that are forked, and the imports that their servers do in advance.

Each function imports under the same conditions as the process that it prepares.
"""

import json
import os
import warnings
from importlib import import_module
from pathlib import Path

from tests.emulator.environment import NUM_GPUS

MODULES = {
    "megadistill.trainer": "trainer",
    "megadistill.trainer.gradients": "megatron",
    "megadistill.inference.rollout.vllm_server": "engine",
    "megadistill.inference.rollout.teacher_server": "engine",
    "tests.forking.example": "random_generator",
}
SHARDS = {
    "megadistill.recipes.diagnose.probing": "engine",
    "megadistill.evaluate.episodes.shards": "engine",
    "megadistill.evaluate.generating": "engine",
    "megadistill.evaluate.heldout_metrics": "engine",
    "megadistill.recipes.fit.answers": "engine",
    "megadistill.recipes.pipeline.evaluation.measuring": "engine",
    "megadistill.recipes.pipeline.mixture.stage": "engine",
    "megadistill.prepare.candidates": "engine",
    "megadistill.prepare.documents.checking": "transformers",
    "megadistill.prepare.documents.writing": "engine",
    "megadistill.prepare.refine.diagnosing": "engine",
    "megadistill.prepare.refine.rewriting": "engine",
}
"""By the module in the shard's stored entry. The package's other shards get `command_line`."""


def preload_for(command):
    """Name the function that prepares `python -m COMMAND`, or return None if there is none."""
    if NUM_GPUS in os.environ:  # Each test needs its own server, which pays only for many ranks.
        has_gpus = bool(os.environ.get("CUDA_VISIBLE_DEVICES"))
        return "gpu_trainer" if has_gpus and command[0] == "megadistill.trainer" else None
    if command[:2] != ["megadistill", "shard"]:
        return MODULES.get(command[0])
    try:
        entry = json.loads(Path(command[-1], "shard.json").read_text())["entry"]
    except OSError, ValueError, KeyError:
        return None
    if not entry.startswith("megadistill."):  # The tests' own shards check how processes end.
        return None
    return SHARDS.get(entry.partition(":")[0], "command_line")


def command_line():
    for module in ("megadistill.commands.cli", "openai", "pandas", "scipy.stats"):
        import_module(module)


def transformers():
    from megadistill.common.utils.imports import quick_imports

    command_line()
    with quick_imports("sklearn"):
        import_module("transformers.models.auto.modeling_auto")
        import_module("transformers.modeling_utils")


def trainer():
    from megadistill.common.utils.imports import quick_imports

    with quick_imports("sklearn", "wandb"):
        import_module("megadistill.trainer.loop")
        import_module("megadistill.trainer.setup")
        import_module("transformers.models.auto.tokenization_auto")
    import_module("megadistill.evaluate.report.effect")  # For the model card of the export.


def gpu_trainer():
    trainer()
    # Megatron-Core's import reads the GPU's properties, which initializes CUDA.
    import_module("tests.emulator.memory").release_context()


def megatron():
    import_module("megadistill.models.megatron.trainer")
    import_module("megadistill.evaluate.probe_runs")
    import_module("transformers.models.auto.tokenization_auto")


def engine():
    from megadistill.common.utils.imports import quick_imports
    from megadistill.inference.backend.vllm_arguments import unused_by_vllm, vllm_environment

    os.environ.update(vllm_environment(int(os.environ.get("OMP_NUM_THREADS", "1")), gpu=False))
    warnings.simplefilter("ignore", FutureWarning)
    with quick_imports(*unused_by_vllm(gpu=False)):
        import_module("megadistill.inference.backend.cpu_cache")
        import_module("megadistill.inference.backend.vllm_engine")
        import_module("vllm.v1.worker.cpu_worker")
        import_module("vllm.model_executor.layers.quantization.online.base")
        import_module("vllm.model_executor.models.qwen3")
        import_module("vllm.v1.core.sched.scheduler")
    import_module("megadistill.commands.cli")
    import_module("megadistill.recipes.pipeline.mixture.stage")
    _override_kernels_once()


def _override_kernels_once():
    """Install vLLM's CPU kernels now, since that searches every attribute of every module."""
    platform = type(import_module("vllm.platforms").current_platform)
    platform.register_triton_kernel_overrides()
    platform.register_triton_kernel_overrides = staticmethod(lambda: None)


def random_generator():
    import_module("numpy.random")
