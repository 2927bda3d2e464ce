"""A tensor-parallel engine on emulated GPUs, beyond vLLM's limits on tokens, cache and time."""

import psutil
import pytest

from megadistill.inference.rollout.pool.connection import EngineError
from tests.emulator.vllm_cpu import LIMITS
from tests.gpu.conftest import SMALL_ENGINE, emulated_gpus
from tests.inference.rollout.fakes import prompt
from tests.inference.rollout.test_vllm import differences, running
from tests.inference.rollout.tiny_models import llama

pytestmark = [
    pytest.mark.emulated,
    pytest.mark.extended,
    pytest.mark.vllm,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]


def test_chunks_and_preemption_keep_the_logprobs_and_a_hung_worker_ends_the_engine(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", "20")
    rollout = {"tp": 2, "max_num_seqs": 4, "max_tokens": 20, "vllm_options": SMALL_ENGINE}
    settings = {"device": "cuda", "precision": "fp32", "cluster": {"gpus_per_node": 4}}
    prompts = [prompt(*range(first, first + 25)) for first in range(5, 11)]
    with (  # noqa: PT012
        pytest.raises(EngineError, match=r"engine 0.*timed out"),
        emulated_gpus(tmp_path / "gpus", 2),
        running(tmp_path, llama(0), rollout=rollout, **settings) as engine,
    ):
        assert differences(engine.model, engine.generate(prompts=prompts)).max() < 1e-4
        assert {file.name for file in (tmp_path / "gpus" / LIMITS).iterdir()} == {"tokens", "cache"}
        (process,) = engine.processes
        worker = max(psutil.Process(process.pid).children(), key=psutil.Process.create_time)
        worker.suspend()
        try:
            engine.generate(prompts=prompts)
        finally:
            worker.kill()
            assert process.wait(120) == 1
