"""Makes vLLM's CPU build repack an MoE layer's weights after a weight sync.

vLLM prepares the experts for their kernel only when it creates the kernel. The CPU kernel reads a
packed layout, so it would misread reloaded weights without any error.
"""

from typing import Any

import torch


def repack_experts_on_reload(model: torch.nn.Module) -> None:
    """Drop each MoE layer's kernel, so that the next load creates it and packs the weights."""
    for module in model.modules():
        method: Any = getattr(module, "quant_method", None)
        if hasattr(module, "w13_weight") and getattr(method, "moe_kernel", None) is not None:
            method.moe_kernel = None
