"""Sampling settings that make the engines' distribution differ from the trained one."""

import pytest

from megadistill.config.rollout import UNTEMPERED
from megadistill.inference.rollout.sampler import Sampler
from megadistill.launch.runtime.final_errors import CheckError
from megadistill.trainer.startup import check_first_batch
from tests.helpers.tiny import camopd_tree, make_config, make_prompt
from tests.inference.rollout.fakes import EchoEngine, pool_of, serving


def config_with(sampling):
    tree = camopd_tree(precision="bf16")
    tree["rollout"] |= sampling
    return make_config(tree)


@pytest.mark.parametrize("setting", [{"temperature": 0.7}, {"top_p": 0.9}, {"top_k": 20}])
def test_the_intended_difference_does_not_fail_the_first_batch(setting):
    metrics = {"general/log_ratio_absolute": 0.3, "general/masked_fraction": 0.1}
    check_first_batch(metrics, config_with(setting))
    with pytest.raises(CheckError, match="log_ratio_absolute"):
        check_first_batch(metrics, config_with({}))


def test_settings_that_mask_most_tokens_stop_the_run():
    with pytest.raises(CheckError, match=r"rollout\.top_k=2.*algorithm\.importance\.kind=truncate"):
        check_first_batch({"general/masked_fraction": 0.6}, config_with({"top_k": 2}))


def test_one_call_can_replace_the_sampling_settings():
    engine = EchoEngine()
    with serving(engine) as port:
        pool = pool_of(port, temperature=0.7, top_p=0.9, top_k=20)
        sampler = Sampler(pool, pool.config, lambda _: (), seed=0, num_steps=1)
        for changes in (UNTEMPERED, {"top_k": 1}, None):
            sampler.generate([make_prompt("p")], [0], settings=changes)
    settings = [request.sampling for request in engine.added]
    assert [(s.temperature, s.top_p, s.top_k) for s in settings] == [
        (1, 1, 0),
        (0.7, 0.9, 1),
        (0.7, 0.9, 20),
    ]
