"""A GPU engine compiles no FlashInfer kernels at start-up unless the user asks for them."""

import importlib.util
import json
from pathlib import Path

import pytest

from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.inference.serving import serve_command
from megadistill.rollout.backend.vllm_arguments import (
    EngineSettings,
    vllm_arguments,
    vllm_environment,
)
from tests.broken_packages import write_package
from tests.rollout.tiny_models import llama, save

SWITCHES = ("VLLM_ALLREDUCE_USE_FLASHINFER", "VLLM_USE_FLASHINFER_SAMPLER")


@pytest.fixture(autouse=True)
def _no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (*SWITCHES, "VLLM_LOGGING_LEVEL"):
        monkeypatch.delenv(name, raising=False)


def arguments(tp: int) -> dict:
    limits = EngineConfig(tp=tp)
    settings = EngineSettings(
        model=Path(), precision="bf16", max_model_len=64, gpu=True, limits=limits
    )
    return vllm_arguments(settings)


def test_without_precompiled_kernels_flashinfer_is_switched_off(tmp_path: Path) -> None:
    environment = vllm_environment(1, gpu=True)
    assert [environment[name] for name in SWITCHES] == ["0", "0"]
    assert "compilation_config" not in arguments(tp=1)
    expected = {"pass_config": {"fuse_allreduce_rms": False}}
    assert arguments(tp=2)["compilation_config"] == expected
    served = ServedConfig(path=str(save(llama(0), tmp_path)), engine=EngineConfig(tp=2))
    words = serve_command(served, "judge", 1234, gpu=True)
    assert json.loads(words[words.index("--compilation-config") + 1]) == expected


def test_with_precompiled_kernels_vllm_keeps_its_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_package(tmp_path, "flashinfer_jit_cache", "")
    monkeypatch.syspath_prepend(tmp_path)
    assert not set(SWITCHES) & vllm_environment(1, gpu=True).keys()
    assert "compilation_config" not in arguments(tp=2)


def test_the_user_can_have_the_kernels_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SWITCHES[0], "1")
    environment = vllm_environment(1, gpu=True)
    assert [environment[name] for name in SWITCHES] == ["1", "0"]
    assert "compilation_config" not in arguments(tp=2)


def test_a_gpu_engine_logs_its_start_up() -> None:
    assert vllm_environment(1, gpu=True)["VLLM_LOGGING_LEVEL"] == "INFO"


@pytest.mark.vllm
def test_vllm_has_these_switches() -> None:
    """Read as text, because importing vLLM takes many seconds."""
    package = Path(importlib.util.find_spec("vllm").origin).parent
    for name in SWITCHES:
        assert f'"{name}": lambda' in (package / "envs.py").read_text()
    assert "fuse_allreduce_rms: bool" in (package / "config/compilation.py").read_text()
