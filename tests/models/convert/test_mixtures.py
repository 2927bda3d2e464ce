import re
from typing import Any

import pytest

from megadistill.config.schema import ParallelConfig
from megadistill.models.architectures.families import parse_spec
from megadistill.models.architectures.mixtures import MixtureSpec, layout_problems
from tests.models.convert.test_families import config

MIXTURE: dict[str, Any] = {
    "model_type": "qwen3_moe",
    "num_experts": 8,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "norm_topk_prob": True,
}


def test_both_config_keys_for_the_expert_count_are_accepted() -> None:
    expected = MixtureSpec(num_experts=8, top_k=2, ffn_size=16, renormalized=True)
    spec = parse_spec(config(**MIXTURE))
    assert spec.mixture == expected
    assert spec.ffn_size == 0, "nobody takes every token"
    renamed = {"num_local_experts" if k == "num_experts" else k: v for k, v in MIXTURE.items()}
    assert parse_spec(config(**renamed)).mixture == expected
    shared = {"model_type": "qwen2_moe", "shared_expert_intermediate_size": 24}
    assert parse_spec(config(**MIXTURE | shared)).ffn_size == 24


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"decoder_sparse_step": 2}, "decoder_sparse_step: found 2, expected 1"),
        ({"mlp_only_layers": [0]}, r"mlp_only_layers: found \[0\], expected \[\]"),
        ({"num_experts_per_tok": 9}, "num_experts_per_tok: found 9, expected 2 to 8"),
        ({"num_experts_per_tok": 1}, "num_experts_per_tok: found 1, expected 2 to 8"),
        ({"model_type": "qwen2_moe", "qkv_bias": False}, "qkv_bias: found False, expected True"),
        ({"num_experts": None}, "num_experts: found None"),
        (
            {"model_type": "qwen2_moe"},
            "shared_expert_intermediate_size: found None, expected a pos",
        ),
    ],
)
def test_unsupported_moe_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_spec(config(**MIXTURE | changes))


def test_top_1_routing_is_accepted_without_renormalization() -> None:
    spec = parse_spec(config(**MIXTURE | {"num_experts_per_tok": 1, "norm_topk_prob": False}))
    assert spec.mixture is not None
    assert spec.mixture.top_k == 1


def test_layouts_that_cannot_shard_the_experts_are_reported() -> None:
    mixture = parse_spec(config(**MIXTURE)).mixture
    assert mixture is not None
    assert not [*layout_problems(mixture, ParallelConfig(tp=2, ep=4, sequence_parallel=True))]
    found = [*layout_problems(mixture, ParallelConfig(tp=2, ep=3))]
    assert re.match(r"parallel\.ep: \D*3\D+8 experts", found[0])
    assert re.match(r"parallel\.sequence_parallel: .*false.*tp\D*2.*true", found[1])
