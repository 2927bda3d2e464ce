"""Sampling settings that make the engines' distribution differ from the trained one."""

import pytest

from megadistill.launch.runtime.final_errors import CheckError
from megadistill.rollout.backend.long_tail_checks import sampling_warnings
from megadistill.trainer.startup import check_first_batch
from tests.tiny import camopd_tree, make_config, sft_tree


def config_with(sampling, **changes):
    tree = camopd_tree() | changes
    tree["rollout"] |= sampling
    return make_config(tree)


@pytest.mark.parametrize(("name", "value"), [("temperature", 0.7), ("top_p", 0.9), ("top_k", 20)])
def test_the_setting_is_named_before_the_run_and_when_the_first_batch_fails(name, value):
    setting = f"rollout.{name}={value}"
    config = config_with({name: value})
    (warning,) = sampling_warnings(config)
    assert setting in warning
    with pytest.raises(CheckError, match=setting):
        check_first_batch({"general/log_ratio_absolute": 0.2}, config.checks, config.rollout)


def test_there_is_no_warning_with_the_defaults_or_with_limits_that_allow_for_it():
    assert not list(sampling_warnings(config_with({})))
    raised = config_with({"temperature": 0.7}, checks={"max_mean_log_ratio": 0.5})
    assert not list(sampling_warnings(raised))


def test_there_is_no_warning_if_the_engines_only_sample_for_an_evaluation():
    tree = sft_tree(teachers={"base": {"path": "base"}}, rollout={"temperature": 0.7})
    pool = tree["algorithm"]["pool"]
    tree["evaluate"] = {"heldout": {"task": {"pool": pool, "teacher": "base", "prompts": 4}}}
    assert not list(sampling_warnings(make_config(tree)))
