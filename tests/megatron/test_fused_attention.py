"""Which layers get Transformer Engine's attention, by the conditions in its version 2.20.2."""

from types import SimpleNamespace

import pytest
import torch

from megadistill.megatron.layers import spec

pytestmark = pytest.mark.megatron


@pytest.mark.parametrize(
    ("capability", "flash_attn", "head_dims"),
    [
        ((8, 0), None, []),
        ((8, 0), "installed", [128, 192, 256]),
        ((8, 9), "installed", [128, 192]),
        ((9, 0), None, [128, 192, 256]),
        ((10, 0), None, [128]),
        ((10, 0), "installed", [128, 192, 256]),
        ((10, 3), "installed", [128, 192]),
        ((12, 0), None, [128]),
    ],
)
def test_only_heads_with_a_backward_kernel_are_fused(
    capability, flash_attn, head_dims, monkeypatch
):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    monkeypatch.setattr(spec, "find_spec", lambda name: flash_attn)
    sizes = (12, 128, 192, 256, 512)
    layers = [SimpleNamespace(kv_channels=size, params_dtype=torch.bfloat16) for size in sizes]
    assert [one.kv_channels for one in layers if spec.has_fused_attention(one)] == head_dims
