"""A colocated engine takes only the KV cache that a step can fill."""

import pytest
import transformers

from megadistill.inference.backend.gpu_cache import EngineShare, engine_share
from megadistill.models.architectures.families import parse_spec
from tests.helpers.tiny import camopd_tree, make_config

QWEN3_8B = parse_spec(
    transformers.Qwen3Config(num_hidden_layers=36, num_key_value_heads=8).to_dict()
)
TOKEN_BYTES = 144 * 1024
"""The keys and values of one of its tokens: 2 x 36 layers x 8 heads x 128 channels in bf16."""


def share(**rollout):
    tree = camopd_tree(device="cuda", precision="bf16", cluster={"gpus_per_node": 8})
    tree["batch"] = {"size": 64}
    tree["rollout"] = {
        "placement": "colocated",
        "max_tokens": 1024,
        "max_model_len": 4096,
    } | rollout
    return engine_share(QWEN3_8B, make_config(tree), 16e9, 80e9)


@pytest.mark.parametrize(
    ("rollout", "sequences_per_gpu"),
    [
        ({}, 64),
        ({"max_num_seqs": 32}, 32),
        ({"engines": 2}, 32),
        ({"tp": 4}, 16),
        ({"kv_cache_dtype": "fp8"}, 32),
    ],
)
def test_the_cache_just_holds_an_engines_sequences(rollout, sequences_per_gpu):
    needed = sequences_per_gpu * 4096 * TOKEN_BYTES
    assert needed < share(**rollout).cache_bytes < 1.1 * needed


def test_vllm_sizes_a_cache_that_would_exceed_the_memory_fraction():
    assert share(memory_fraction=0.5) == EngineShare(fraction=0.5, cache_bytes=None)
