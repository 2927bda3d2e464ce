"""Which layers get Transformer Engine's attention, by the conditions in its version 2.20.2."""

from types import SimpleNamespace

import pytest
import torch

from megadistill.models.megatron.layers import spec

pytestmark = pytest.mark.megatron


def layer(head_dim, value_dim, sinks=False):
    return SimpleNamespace(head_dim=head_dim, value_dim=value_dim, attention_sinks=sinks)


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
    layers = {size: layer(size, size) for size in sizes}
    assert [n for n in sizes if spec.has_fused_attention(layers[n], torch.bfloat16)] == head_dims


@pytest.mark.parametrize(
    ("own", "capability", "cudnn", "is_fused"),
    [
        (layer(64, 64, sinks=True), (9, 0), 91800, True),
        (layer(64, 64, sinks=True), (9, 0), 91700, False),
        (layer(64, 64, sinks=True), (8, 0), 92000, False),
        (layer(192, 128), (9, 0), 92000, True),
        (layer(192, 128), (8, 0), 92000, False),
    ],
)
def test_only_cudnn_has_sinks_and_values_of_another_size(
    own, capability, cudnn, is_fused, monkeypatch
):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    monkeypatch.setattr(torch.backends.cudnn, "version", lambda: cudnn)
    monkeypatch.setattr(spec, "find_spec", lambda name: "installed")
    assert spec.has_fused_attention(own, torch.bfloat16) == is_fused
