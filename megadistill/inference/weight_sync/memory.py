"""The GPU memory that an engine needs during a weight sync. This module does not import torch."""

import math
from collections import Counter
from functools import lru_cache

from megadistill.config import RunConfig
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import tensor_shapes

GIB = 2**30


def sync_bytes(student: ModelSpec, config: RunConfig) -> float:
    """Estimate the bytes that a weight sync adds to each of an engine's GPUs.

    vLLM keeps a layer's tensors until all have arrived, and then builds a second copy of its shard
    of the layer. Streamed tensors arrive whole on the GPU, and those from files stay on the host.
    """
    assert config.rollout is not None
    lora = config.student.lora
    adapter_only = lora is not None and lora.weight_sync == "adapter"
    if adapter_only and not config.evaluate.heldout:  # Held-out teachers are loaded from files.
        return 0.0
    precision = config.student.precision or config.precision
    layer_bytes = largest_layer(student) * (4 if precision == "fp32" else 2)
    received = 0 if adapter_only or config.publishes_files else layer_bytes
    return received + layer_bytes / config.rollout.tp


def sync_problems(student: ModelSpec, config: RunConfig, gpu_bytes: float) -> list[str]:
    """Check that a weight sync fits beside an engine. A colocated one can free its cache for it."""
    assert config.rollout is not None
    fraction = config.rollout.memory_fraction
    needed = sync_bytes(student, config)
    free = (1 - fraction) * gpu_bytes
    if needed <= free or config.rollout.placement == "colocated":
        return []
    limit = math.floor(100 * (gpu_bytes - needed) / gpu_bytes) / 100
    advice = f"Lower it to {limit:g}" if limit > 0 else "Raise rollout.tp"
    if not config.publishes_files:
        advice += ", or set rollout.weight_sync: files, which needs less"
    return [
        f"rollout.memory_fraction: {fraction:g} leaves {free / GIB:.1f} GiB free on a GPU of "
        f"{gpu_bytes / 1e9:.0f} GB, but a weight sync needs {needed / GIB:.1f} GiB for the "
        f"student's largest layer. {advice}."
    ]


@lru_cache
def largest_layer(spec: ModelSpec) -> int:
    """Count the parameters of vLLM's largest layer. It fuses a block's experts, and gate and up."""
    sizes: Counter[str] = Counter()
    for name, shape in tensor_shapes(spec).items():
        layer = name.partition(".experts.")[0].replace(".gate_proj.", ".up_proj.")
        sizes[layer] += math.prod(shape)
    return max(sizes.values())
