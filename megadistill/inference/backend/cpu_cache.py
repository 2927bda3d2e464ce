"""A KV cache for vLLM on CPUs that takes memory only for the blocks that are used.

vLLM fills its whole cache with zeros at startup. It reuses freed blocks first, so a batch of short
sequences never touches the rest, which is often several GiB. Anonymous pages also read as zeros,
but the kernel allocates them on the first write.
"""

import functools
import mmap
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

ALLOCATORS = (
    ("vllm.v1.worker.gpu_model_runner", "allocate_kv_cache"),
    ("vllm.v1.worker.utils", "_allocate_kv_cache_buffer"),
)
"""The module and the function that allocate a CPU engine's cache, in vLLM 0.32 and in 0.36."""


class _LazyZeros(TorchFunctionMode):
    """A mode in which `torch.zeros(num_bytes, dtype=torch.int8)` maps untouched pages."""

    def __torch_function__(
        self,
        func: Callable[..., Any],  # Any PyTorch function.
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if func is not torch.zeros or kwargs.get("dtype") != torch.int8:
            return func(*args, **kwargs)
        pages = mmap.mmap(-1, args[0], flags=mmap.MAP_PRIVATE)
        with suppress(OSError):  # The kernel may not have transparent huge pages.
            pages.madvise(mmap.MADV_HUGEPAGE)
        return torch.frombuffer(pages, dtype=torch.int8)


@functools.cache
def allocate_kv_cache_lazily() -> None:
    """Make the CPU engines that this process starts from now on allocate their cache on demand."""
    # On a GPU, only vLLM's workers may import these modules.
    for module_name, name in ALLOCATORS:
        module = import_module(module_name) if find_spec(module_name) else None
        if allocate := getattr(module, name, None):  # Any other release keeps its own way.
            setattr(module, name, _lazily(allocate))


def _lazily(allocate: Callable[..., Any]) -> Callable[..., Any]:
    def allocate_lazily(*args: Any, **kwargs: Any) -> Any:  # vLLM's arguments, passed through.
        with _LazyZeros():
            return allocate(*args, **kwargs)

    return allocate_lazily
