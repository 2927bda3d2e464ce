"""Rewards of responses that think."""

import logging
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from megadistill.algorithms.peers import ALONE
from megadistill.data.tokens.prefills import with_prefill
from megadistill.trainer.rewards.rewarder import Rewarder
from tests.algorithms.test_rewards import task_tree
from tests.helpers.thinking_models import exchange, thinking_tokenizer
from tests.helpers.tiny import make_config, make_prompt, make_rollout

pytestmark = pytest.mark.integration


def test_the_answer_after_a_thought_is_rewarded_and_truncated_thoughts_are_reported(caplog):
    tokenizer = thinking_tokenizer("gemma4")
    text, response = exchange("gemma4", "It is at dawn, or else at noon.", "noon")
    prompt = replace(make_prompt(), token_ids=tuple(tokenizer.encode(text)), answer="noon")
    ids = np.array(tokenizer.encode(response))
    whole = replace(make_rollout([-1], prompt=prompt), response_ids_R=ids)
    cut = replace(whole, response_ids_R=ids[:15], finish_reason="length")
    config = make_config(task_tree({"rewards": {"right": {"kind": "exact_match"}}}))

    def step(rewarder, number, *rollouts):
        branches = dict.fromkeys(range(len(rollouts)), "task")
        rewards = rewarder.submit(dict(enumerate(rollouts)), branches, number)()
        rewarder.report(ALONE, logs=True)
        return [values["right"] for values in rewards.values()]

    with closing(Rewarder(config, tokenizer)) as rewarder, caplog.at_level(logging.WARNING):
        assert step(rewarder, 0, whole, cut) == [1.0, 0.0]
        assert not caplog.text
        step(rewarder, 0, whole, cut, cut)
        assert f"rollout.max_tokens: found {config.rollout.max_tokens}, but 2 of" in caplog.text
        assert step(rewarder, 5, cut, cut) == [0.0, 0.0]
        # The prefill opened a thought, so the same word is not yet an answer.
        plain = replace(whole, response_ids_R=np.array(tokenizer.encode("noon")))
        begun = replace(prompt, chat=with_prefill(prompt.chat, "<think>\nIt may be"))
        assert step(rewarder, 5, plain, replace(plain, prompt=begun)) == [1.0, 0.0]
        with pytest.raises(ValueError, match=r"rollout\.max_tokens: .* 2 of the 2 responses"):
            step(rewarder, 0, cut, cut)


def test_a_custom_function_may_reward_truncated_thoughts(caplog):
    tokenizer = thinking_tokenizer("gemma4")
    text, response = exchange("gemma4", "It is at dawn, or else at noon.", "noon")
    cut = replace(
        make_rollout([-1], prompt=replace(make_prompt(), token_ids=tuple(tokenizer.encode(text)))),
        response_ids_R=np.array(tokenizer.encode(response)[:15]),
        finish_reason="length",
    )
    reward = {"kind": "custom", "import_path": "tests.trainer.rewards.examples:noisy"}
    config = make_config(task_tree({"rewards": {"brief": reward}}))
    with closing(Rewarder(config, tokenizer)) as rewarder, caplog.at_level(logging.WARNING):
        rewarder.submit({0: cut}, {0: "task"}, 0)()
        rewarder.report(ALONE, logs=True)
    assert "1 of the 1 responses" in caplog.text
