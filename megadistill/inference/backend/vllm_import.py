"""Prepares a process to import vLLM."""

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from megadistill.common.utils.imports import quick_imports
from megadistill.inference.backend.vllm_arguments import unused_by_vllm, vllm_environment


@contextmanager
def importing_vllm(model: Path, threads: int, *, gpu: bool) -> Iterator[None]:
    """Prepare this process for an engine. Import vLLM in the block, as it reads the environment."""
    os.environ.update(vllm_environment(threads, gpu=gpu))
    warnings.simplefilter("ignore", FutureWarning)
    with quick_imports(*unused_by_vllm(gpu=gpu, model=model)):
        from megadistill.inference.backend.cpu_cache import allocate_kv_cache_lazily  # noqa: PLC0415

        if not gpu:
            allocate_kv_cache_lazily()
        yield
