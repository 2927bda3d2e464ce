"""Reward functions in worker processes, which may hang, crash or raise."""

import logging
from contextlib import closing
from dataclasses import replace

import numpy as np
import psutil
import pytest

from megadistill.algorithms.peers import ALONE
from megadistill.trainer.rewards.functions import Response
from megadistill.trainer.rewards.pool import RewardPool
from megadistill.trainer.rewards.rewarder import Rewarder
from tests.algorithms.test_rewards import task_tree
from tests.helpers.tiny import make_config, make_rollout, make_tokenizer
from tests.trainer.rewards.test_functions import MESSAGES, reward_config

pytestmark = pytest.mark.integration


def outcomes(pool, *texts):
    futures = [pool.submit(Response(messages=MESSAGES, text=text)) for text in texts]
    return [future.result() for future in futures]


def test_a_hang_a_crash_or_an_exception_leaves_only_that_response_unscored(tmp_path):
    with closing(RewardPool(reward_config(function="moody", timeout_s=2, workers=2), "r")) as pool:
        results = outcomes(pool, "hang", f"spawn {tmp_path}", "ab", "crash", "zero", "abcd")
    assert [outcome.value for outcome in results] == [None, None, 0.5, None, None, 0.25]
    assert "2 s" in results[0].error
    assert "code 3" in results[3].error
    assert "ZeroDivisionError" in results[4].error
    assert "examples.py, line" in results[4].error
    commands = (process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"]))
    assert not any(str(tmp_path) in command for command in commands)


def test_a_function_that_cannot_be_imported_stops_the_startup():
    pool = RewardPool(reward_config(function="absent"), "rewards.r")
    with closing(pool), pytest.raises(ValueError, match=r"rewards\.r: .*absent"):
        pool.wait_until_ready()


def test_failures_are_a_warning_until_no_response_can_be_scored(caplog):
    tokenizer = make_tokenizer(["zero ab"])
    functions = {name: reward_config(function=name).model_dump() for name in ("moody", "noisy")}
    config = make_config(task_tree({"rewards": functions}))

    def step(rewarder, *texts):
        rollouts = [
            replace(
                make_rollout([-1, -1]), response_ids_R=np.array(tokenizer.encode(f"{t} <|end|>"))
            )
            for t in texts
        ]
        branches = dict.fromkeys(range(len(texts)), "task")
        rewards = rewarder.submit(dict(enumerate(rollouts)), branches, 0)()
        rewarder.report(ALONE, logs=True)
        return rewards

    with closing(Rewarder(config, tokenizer)) as rewarder, caplog.at_level(logging.WARNING):
        rewards = step(rewarder, "ab", "zero", "ab")
        assert [values["moody"] for values in rewards.values()] == [0.5, None, 0.5]
        assert "task.rewards.moody: failed on 1 of 3" in caplog.text
        # Random numbers depend only on the response, so a resumed run draws the same ones.
        assert rewards[0]["noisy"] == rewards[2]["noisy"] != rewards[1]["noisy"]
        with pytest.raises(ValueError, match=r"moody: failed on 2 of 2.*ZeroDivisionError"):
            step(rewarder, "zero", "zero")
