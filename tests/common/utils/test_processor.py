"""The detection of CPU features, and the LM head's use of it."""

import platform

import pytest
import torch

from megadistill.algorithms.losses.head import projection
from megadistill.common.utils import processor
from megadistill.common.utils.processor import multiplies_bf16


@pytest.mark.skipif(platform.machine() != "x86_64", reason="torch names x86's instructions alone")
def test_bf16_support_detection_matches_torch() -> None:
    instructions = (torch.cpu._is_avx512_bf16_supported(), torch.cpu._is_amx_tile_supported())
    assert multiplies_bf16() == any(instructions)


@pytest.mark.parametrize(
    ("vendor", "family", "is_slow"),
    [("AuthenticAMD", 26, True), ("AuthenticAMD", 25, False), ("GenuineIntel", 26, False)],
)
def test_mkl_is_avoided_from_zen_5_on(vendor, family, is_slow, monkeypatch):
    info = f"processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: {family}\nmodel\t\t: 2\n"
    monkeypatch.setattr(processor, "_cpuinfo", lambda: info)
    assert processor.has_slow_mkl() == is_slow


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
