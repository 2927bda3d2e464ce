"""vLLM samples each of the largest families from synced weights, as transformers would."""

import json
import subprocess
import sys

import pytest

from megadistill.config.inference import EngineConfig
from megadistill.inference.backend.vllm_arguments import EngineSettings, vllm_arguments
from tests.helpers.family_models import write_pair

pytestmark = [pytest.mark.vllm, pytest.mark.slow, pytest.mark.timeout(1200)]

SAMPLED = ("gpt_oss", "deepseek_v3", "glm4_moe_lite", "gemma4_moe", "muse_glimmer", "nemotron_h")


@pytest.fixture(scope="module")
def errors(tmp_path_factory):
    root = tmp_path_factory.mktemp("families")
    names = (*SAMPLED, "nemotron_h_moe")
    for name in names:
        write_pair(name, root / name)
    command = [sys.executable, "-m", "tests.inference.rollout.family_engines"]
    subprocess.run([*command, *(str(root / name) for name in names)], check=True)
    return {name: json.loads((root / name / "errors.json").read_text()) for name in names}


@pytest.mark.parametrize("name", SAMPLED)
def test_an_engine_has_the_log_probs_of_the_weights_that_it_got_last(name, errors):
    found = dict(errors[name])
    assert found.pop("wrong model") > 0.05
    assert found.keys() == {"start", "synced", "own files"}
    assert max(found.values()) < 1e-4


def test_the_loader_takes_the_experts_that_no_cpu_kernel_runs(errors):
    assert errors["nemotron_h_moe"] == {"not loaded": 0, "up": 0.0, "down": 0.0}


@pytest.mark.parametrize(("gpu", "backend"), [(False, "CPU_MLA"), (True, None)])
def test_latent_attention_has_the_same_backend_on_every_cpu(gpu, backend, tmp_path):
    """The tests above would notice vLLM's own choice only on a CPU with AMX."""
    write_pair("deepseek_v3", tmp_path)
    model = tmp_path / "domain"
    settings = EngineSettings(
        model=model, precision="fp32", max_model_len=64, gpu=gpu, limits=EngineConfig()
    )
    assert vllm_arguments(settings).get("attention_backend") == backend
