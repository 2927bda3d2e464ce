"""`plan` finds a layout for the published size of each of the largest families."""

from dataclasses import replace

import pytest

from megadistill.launch.layout import layout
from megadistill.models.architectures.families import parse_spec
from megadistill.trainer.planning.estimate import cache_bytes, forward_flops
from megadistill.trainer.planning.suggest import problems, quickest
from tests.helpers.published_sizes import PUBLISHED
from tests.tiers import in_tiers
from tests.trainer.planning.test_planning import job

pytestmark = pytest.mark.integration


def with_model(planned, name):
    spec = parse_spec(PUBLISHED[name])
    return replace(planned, student=spec, teachers=dict.fromkeys(planned.teachers, spec))


NODES = {
    "gpt-oss-20b": 2,
    "gpt-oss-120b": 16,
    "GLM-4.7-Flash": 4,
    "gemma-4-26B-A4B": 4,
    "Muse-Glimmer-30B": 4,
    "Nemotron-3-Nano": 4,
}


@pytest.mark.parametrize("name", in_tiers(NODES, extended=set(NODES) - {"gpt-oss-20b"}))
def test_camopd_fits(name):
    planned = with_model(job(NODES[name], 8), name)
    assert problems(planned)
    assert quickest(planned) is not None


def test_a_pipeline_that_is_no_power_of_two_is_found_if_nothing_else_fits():
    teachers = {name: {"path": "./one"} for name in ("general", "domain")}
    planned = with_model(job(8, 8, teachers=teachers), "gpt-oss-120b")
    assert "parallel.ep" in problems(planned)[-1]
    assert quickest(planned).config.parallel.pp % 3 == 0


def test_deepseek_v3_fits_without_engines_which_would_need_more_than_a_node():
    planned = with_model(job(64, 8), "DeepSeek-V3")
    assert "KV cache holds 0 tokens" in problems(planned)[0]
    algorithm = {"kind": "sft", "pool": next(iter(planned.config.data.pools))}
    config = type(planned.config).model_validate(
        planned.config.model_dump(exclude={"rollout", "teachers", "algorithm", "cluster"})
        | {"algorithm": algorithm, "rollout": None, "cluster": {"nodes": 64, "gpus_per_node": 8}}
    )
    lengths = replace(planned.lengths, response=0, answer=2048)
    fixed = replace(
        planned, config=config, teachers={}, lengths=lengths, layout=layout(config, 64, 8)
    )
    assert quickest(fixed).config.parallel.ep > 8


@pytest.mark.parametrize(
    ("name", "active"), [("gpt-oss-20b", 3.6), ("gpt-oss-120b", 5.1), ("DeepSeek-V3", 37)]
)
def test_a_token_costs_the_active_parameters_of_the_model_card(name, active):
    assert forward_flops(parse_spec(PUBLISHED[name]), 1, 1) / 2e9 == pytest.approx(active, rel=0.02)


def test_latent_attention_caches_only_the_compressed_keys():
    assert cache_bytes(with_model(job(2, 8), "DeepSeek-V3")) == 61 * 576 * 2
