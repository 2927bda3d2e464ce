"""`tools/try_vllm.py` reads vLLM's build files, and says when they have changed."""

import os

import pytest

from tools.try_vllm import kernel_sources, overrides, replace, use_only_avx2


def test_only_the_packages_that_follow_vllm_override_our_ranges():
    listed = "torch==2.14.0  # pinned\ntorchvision==0.29.2\n-r common.txt\ntransformers >= 5.18\n"
    assert overrides(listed) == ["torch==2.14.0", "transformers >= 5.18"]


def test_the_kernels_for_particular_cpus_are_left_out():
    common = 'set(VLLM_EXT_SRC\n    "csrc/cpu/a.cpp"\n    "csrc/cpu/b.cpp")\n'
    arm = 'if (ARM)\n    set(VLLM_EXT_SRC\n        "csrc/cpu/arm.cpp")\nendif()\n'
    assert kernel_sources(arm + common)[:-1] == ["csrc/cpu/a.cpp", "csrc/cpu/b.cpp"]
    with pytest.raises(ValueError, match="VLLM_EXT_SRC"):
        kernel_sources(arm)


def test_an_edit_leaves_the_installers_cache_alone(tmp_path):
    cached, installed = tmp_path / "cached.py", tmp_path / "vllm" / "cpu.py"
    cached.write_text("if torch.cpu._is_avx512_bf16_supported():")
    installed.parent.mkdir()
    os.link(cached, installed)
    use_only_avx2(tmp_path)
    assert installed.read_text() == "if False:"
    assert "avx512" in cached.read_text()
    with pytest.raises(ValueError, match=r"cpu\.py.*avx512"):
        replace(installed, "avx512", "")
