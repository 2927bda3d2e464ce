"""Emulated GPUs for the processes that a test starts. The test's own process never sees them."""

import contextlib

import pytest

from tests.emulator.environment import emulated_environment
from tests.models.megatron.conftest import models as models

SMALL_ENGINE = {"max_num_batched_tokens": 8, "block_size": 32, "num_gpu_blocks_override": 4}
"""Options with which vLLM prefills in chunks, and has a KV cache for only 96 tokens."""


@contextlib.contextmanager
def emulated_gpus(state, num_gpus, plugins=()):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in emulated_environment(state, num_gpus, plugins).items():
            patch.setenv(name, value)
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        yield
