"""What torch says of this machine's products, and what the project does where they are slow."""

import platform
import subprocess
import sys

import pytest
import torch

from megadistill.algorithms.losses.head import projection
from megadistill.common.utils.processor import multiplies_bf16


@pytest.mark.skipif(platform.machine() != "x86_64", reason="torch names x86's instructions alone")
def test_bf16_support_detection_matches_torch() -> None:
    instructions = (torch.cpu._is_avx512_bf16_supported(), torch.cpu._is_amx_tile_supported())
    assert multiplies_bf16() == any(instructions)


@pytest.mark.megatron
def test_bf16_matmuls_equal_rounded_fp32_in_forward_and_backward() -> None:
    script = """
import torch
from megadistill.models.megatron.compat.cpu import multiply_bf16_in_fp32
multiply_bf16_in_fp32()
left, right = torch.randn(64, 300).bfloat16(), torch.randn(300, 50).bfloat16()
exact = left.float() @ right.float()
left.requires_grad_()
product = torch.matmul(left[:, None], right)
assert torch.equal(product[:, 0], exact.bfloat16())
slope = torch.randn_like(product)
product.backward(slope)
assert torch.equal(left.grad, (slope[:, 0].float() @ right.t().float()).bfloat16())
"""
    subprocess.run([sys.executable, "-W", "error", "-c", script], check=True, timeout=200)


@pytest.mark.parametrize("quick", [True, False])
def test_head_gradient_matmuls_agree_for_bf16_and_fp32_tiles(
    quick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projection, "multiplies_bf16", lambda: quick)
    monkeypatch.setattr(projection, "CPU_BLOCK_ROWS", 7)
    weight_VD, hidden_CD = torch.randn(20, 4).bfloat16(), torch.randn(3, 4).bfloat16()
    dtype = projection.tile_dtype(weight_VD)
    assert dtype == (torch.bfloat16 if quick else torch.float32)
    tile_CV = torch.randn(3, 20).bfloat16()
    hidden = projection.hidden_gradient(tile_CV.to(dtype), weight_VD)
    torch.testing.assert_close(hidden, tile_CV.float() @ weight_VD.float(), rtol=0.02, atol=0.05)
    gradient_VD = torch.ones(20, 4)
    projection.add_weight_gradient(gradient_VD, tile_CV.to(dtype), hidden_CD)
    expected = 1 + tile_CV.float().t() @ hidden_CD.float()
    torch.testing.assert_close(gradient_VD, expected, rtol=0.02, atol=0.05)
