"""A GPU engine gets arguments that vLLM's CUDA build accepts, and needs no nvcc by default."""

import importlib.util
import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.inference.backend.vllm_arguments import (
    EngineSettings,
    vllm_arguments,
    vllm_environment,
)
from megadistill.inference.serving import serve_command
from tests.emulator import vllm_rules
from tests.helpers.broken_packages import write_package
from tests.helpers.tiny import write_model_config
from tests.inference.rollout.tiny_models import llama, save

SWITCHES = (
    "VLLM_ALLREDUCE_USE_FLASHINFER",
    "VLLM_USE_FLASHINFER_SAMPLER",
    "VLLM_BLOCKSCALE_FP8_GEMM_FLASHINFER",
)
DEEP_GEMM = "VLLM_USE_DEEP_GEMM"


@pytest.fixture(autouse=True)
def _no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (*SWITCHES, DEEP_GEMM, "VLLM_LOGGING_LEVEL"):
        monkeypatch.delenv(name, raising=False)


def arguments(directory: Path, model: dict | None = None, **limits: int) -> dict:
    settings = EngineSettings(
        model=write_model_config(directory, **(model or {})),
        precision="fp32",
        max_model_len=64,
        gpu=True,
        limits=EngineConfig(**limits),
    )
    return vllm_arguments(settings)


def check_on_h100(directory: Path, found: dict) -> None:
    fields = {"model": directory, "max_num_batched_tokens": None} | found
    vllm_rules.check_engine(SimpleNamespace(**fields), "LLM_CLASS")


def test_without_precompiled_kernels_flashinfer_is_switched_off(tmp_path: Path) -> None:
    environment = vllm_environment(1, gpu=True)
    assert [environment[name] for name in SWITCHES] == ["0", "0", "0"]
    assert "compilation_config" not in arguments(tmp_path, tp=1)
    expected = {"pass_config": {"fuse_allreduce_rms": False}}
    assert arguments(tmp_path, tp=2)["compilation_config"] == expected
    served = ServedConfig(path=str(save(llama(0), tmp_path)), engine=EngineConfig(tp=2))
    words = serve_command(served, "judge", 1234, gpu=True)
    assert json.loads(words[words.index("--compilation-config") + 1]) == expected


def test_with_precompiled_kernels_vllm_keeps_its_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_package(tmp_path, "flashinfer_jit_cache", "")
    monkeypatch.syspath_prepend(tmp_path)
    assert not set(SWITCHES) & vllm_environment(1, gpu=True).keys()
    found = arguments(tmp_path, {"num_experts": 8}, tp=2)
    assert not {"compilation_config", "moe_backend"} & found.keys()


def test_without_precompiled_kernels_unquantized_experts_run_in_triton(tmp_path):
    assert "moe_backend" not in arguments(tmp_path, {"num_local_experts": 0})
    assert arguments(tmp_path, {"n_routed_experts": 8})["moe_backend"] == "triton"
    quantized = {"num_local_experts": 8, "quantization_config": {"quant_method": "mxfp4"}}
    assert "moe_backend" not in arguments(tmp_path, quantized)


@pytest.mark.vllm
def test_a_newer_vllm_reloads_by_layer_and_keeps_the_planned_cache(tmp_path, monkeypatch):
    from megadistill.inference.backend import vllm_start

    class EngineArgs(SimpleNamespace):
        enable_extensible_kv_cache = None

    monkeypatch.setenv("VLLM_RELOAD_MODE", "other")
    monkeypatch.setattr(vllm_start, "envs", SimpleNamespace(VLLM_RELOAD_MODE="other"))
    monkeypatch.setattr(vllm_start, "EngineArgs", EngineArgs)
    monkeypatch.setattr(vllm_start.LLMEngine, "from_engine_args", lambda given, **_: given)
    started = vllm_start.start_vllm({"model": str(write_model_config(tmp_path))})
    assert started.enable_extensible_kv_cache is False
    assert os.environ["VLLM_RELOAD_MODE"] == "layerwise"


def test_the_user_can_have_the_kernels_compiled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SWITCHES[0], "1")
    monkeypatch.setenv(DEEP_GEMM, "1")
    environment = vllm_environment(1, gpu=True)
    assert [environment[name] for name in SWITCHES] == ["1", "0", "0"]
    assert environment[DEEP_GEMM] == "1"
    assert "compilation_config" not in arguments(tmp_path, tp=2)


def test_a_gpu_engine_logs_its_start_up() -> None:
    assert vllm_environment(1, gpu=True)["VLLM_LOGGING_LEVEL"] == "INFO"


@pytest.mark.vllm
def test_vllm_has_these_switches() -> None:
    """Read as text, because importing vLLM takes many seconds."""
    package = Path(importlib.util.find_spec("vllm").origin).parent
    for name in (*SWITCHES, DEEP_GEMM):
        assert f'"{name}": lambda' in (package / "envs.py").read_text()
    assert "fuse_allreduce_rms: bool" in (package / "config/compilation.py").read_text()


def test_an_fp8_model_starts_without_a_cuda_toolkit(tmp_path, monkeypatch):
    quantization = {"quant_method": "fp8", "weight_block_size": [128, 128]}
    found = arguments(tmp_path, {"quantization_config": quantization})
    with pytest.raises(RuntimeError, match="nvcc"):
        check_on_h100(tmp_path, found)
    monkeypatch.setenv(DEEP_GEMM, vllm_environment(1, gpu=True)[DEEP_GEMM])
    check_on_h100(tmp_path, found)


def test_gated_delta_net_runs_in_bf16_in_an_fp32_run(tmp_path):
    assert arguments(tmp_path)["dtype"] == "float32"
    found = arguments(tmp_path, {"layer_types": ["linear_attention"], "linear_num_key_heads": 2})
    assert found["dtype"] == "bfloat16"
    with pytest.raises(RuntimeError, match="float32"):
        check_on_h100(tmp_path, found | {"dtype": "float32"})


@pytest.mark.vllm
@pytest.mark.parametrize(
    ("gib", "sequences", "tokens"),
    [(80, 2048, 16384), (24, 2048, 8192), (24, 9000, 16384), (80, 20000, 20000)],
)
def test_a_step_has_as_many_tokens_as_suit_the_gpu(tmp_path, monkeypatch, gib, sequences, tokens):
    from vllm.engine import arg_utils

    from megadistill.inference.backend.vllm_start import start_vllm

    gpu = SimpleNamespace(
        get_device_total_memory=lambda: gib << 30,
        get_device_name=lambda: "GPU",
        is_device_capability=lambda capability: capability == (9, 0),
        is_tpu=lambda: False,
        is_cpu=lambda: False,
    )

    def stop_at_the_budget(engine_args, usage_context):
        monkeypatch.setattr(arg_utils, "current_platform", gpu)
        engine_args._set_default_max_num_seqs_and_batched_tokens_args(
            usage_context,
            SimpleNamespace(max_model_len=64, is_multimodal_model=False),
            SimpleNamespace(use_batched_dp_moe=False),
        )
        raise InterruptedError(engine_args.max_num_batched_tokens)

    monkeypatch.setattr(arg_utils.EngineArgs, "create_engine_config", stop_at_the_budget)
    with pytest.raises(InterruptedError, match=f"^{tokens}$"):
        start_vllm({"model": str(tmp_path), **arguments(tmp_path, max_num_seqs=sequences)})
