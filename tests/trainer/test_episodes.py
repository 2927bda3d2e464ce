"""A branch with an environment: its config, checks, rows, rewards, metrics and previews."""

import json
import os
import re
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from megadistill.algorithms.peers import ALONE
from megadistill.algorithms.rewards import with_reward_advantages
from megadistill.commands.api.checks import check_run
from megadistill.commands.cli.show_data import show_data
from megadistill.config import ConfigError
from megadistill.config.rewards import EnvironmentReward
from megadistill.launch.runtime.final_errors import is_final, mark_if_final
from megadistill.trainer.episodes import EpisodeMonitor
from megadistill.trainer.pools import read_pools
from megadistill.trainer.rewards.rewarder import Rewarder
from megadistill.types import EpisodeSummary
from tests.helpers.published_templates import make_published_tokenizer
from tests.helpers.replicas import on_replicas
from tests.helpers.tiny import camopd_tree, make_config, make_prompt, make_rollout, make_scored
from tests.helpers.vocabularies import byte_level
from tests.trainer.teacher_world import run_tree, save

EXAMPLES = "megadistill.environments.examples"
GAME = {"environment": {"import_path": f"{EXAMPLES}:GuessNumber"}}
TOOLS = {"tools": [f"{EXAMPLES}:add"]}
WON = {"won": {"kind": "environment"}}


def config_of(folder, branch, teacher=None, **changes):
    student = {"path": str(folder / "student")}
    tree = run_tree(folder, student | (teacher or {}), branch=branch)
    return make_config(tree | {"student": student} | changes)


def custom(name):
    return {"kind": "custom", "import_path": f"tests.trainer.rewards.examples:{name}"}


def test_a_camopd_branch_may_name_tools_and_other_branches_are_stored_as_before():
    tree = camopd_tree()
    tree["algorithm"]["general"] |= TOOLS
    algorithm = make_config(tree).algorithm
    assert {n: one.tools for n, one in algorithm.environments.items()} == {
        "general": TOOLS["tools"]
    }
    assert algorithm.domain.model_dump().keys() == {"pool", "teacher", "mass", "scale"}


@pytest.mark.parametrize(
    ("branch", "changes", "message"),
    [
        (GAME, {"rollout": {"tail": "carry"}}, "rollout.tail: found carry"),
        (TOOLS, {"rollout": {"replay_routing": True}}, "rollout.replay_routing: found true"),
        (GAME, {"teacher": {"tokenizer": "own"}}, "teachers.big.tokenizer: found own"),
        (GAME, {"teacher": {"chat_template": "own"}}, "teachers.big.chat_template: found own"),
        (
            GAME,
            {"evaluate": {"heldout": {"kl": {"pool": "main", "teacher": "big"}}}},
            "evaluate.heldout.kl.pool: found main",
        ),
        (GAME | {"fixed": {"share": 0.5, "loss": {"kind": "jsd"}}}, {}, "fixed.share: found 0.5"),
        (GAME | TOOLS, {}, "environment.tools"),
        (TOOLS | {"rewards": WON}, {}, "rewards.won.kind: found environment"),
        (GAME | {"rewards": WON}, {"batch": {"size": 2}}, "batch.responses: found 1"),
    ],
)
def test_an_unsupported_combination_is_rejected_by_name(tmp_path, branch, changes, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        config_of(tmp_path, branch, **changes)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("branch", "message"),
    [
        ({"environment": {"import_path": f"{EXAMPLES}:Chess"}}, r"environment\.import_path.*Chess"),
        (TOOLS, r"branches\.main: with student\.path .* tool definitions"),
        ({"environment": TOOLS, "rewards": WON}, r"rewards\.won\.kind: found environment"),
        (
            GAME | {"rewards": {"live": custom("of_instances")}},
            r"rewards\.live\..*reward_functions",
        ),
    ],
)
def test_preflight_loads_the_environment_and_checks_the_template(tmp_path, branch, message):
    save(tmp_path / "student", byte_level(), 0)
    with pytest.raises(ConfigError, match=message):
        check_run(config_of(tmp_path, branch))


@pytest.mark.integration
def test_tool_definitions_count_toward_the_prompt_and_are_previewed(tmp_path, capsys):
    save(tmp_path / "student", make_published_tokenizer("qwen3"), 0)
    config = config_of(tmp_path, TOOLS)
    with pytest.raises(ConfigError, match=r"data\.max_prompt_tokens: found 64"):
        check_run(config)
    show_data(config, None, 1, full=True)
    output = capsys.readouterr().out
    assert "Add two integers." in output
    assert "These lengths exclude the environment's tools" in output
    assert "turn<|im_end|>⟧\n<|im_start|>user\n<tool_response>\nthe tool's result" in output


@pytest.mark.integration
def test_an_environment_that_only_the_shell_finds_is_rejected(tmp_path, monkeypatch):
    (tmp_path / "my_game.py").write_text(f"from {EXAMPLES} import GuessNumber")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    branch = {"environment": {"import_path": "my_game:GuessNumber"}}
    cluster = {"environment": {"PYTHONPATH": str(tmp_path / "other")}}
    with pytest.raises(ConfigError, match=r"my_game.*cluster\.environment\.PYTHONPATH"):
        check_run(config_of(tmp_path, branch, cluster=cluster), models=False)


def test_rows_with_one_prompt_keep_their_columns_and_are_split_by_them(tmp_path):
    file = tmp_path / "games.jsonl"
    file.write_text("\n".join(json.dumps({"prompt": "Go.", "secret": n % 20}) for n in range(40)))
    pools = {"main": {"sources": [{"kind": "file", "path": str(file)}]}}
    config = config_of(tmp_path, GAME, data={"pools": pools, "heldout_fraction": 0.5})
    pool = read_pools(config, byte_level())["main"]
    train, heldout = ({p.columns["secret"] for p in side} for side in (pool.train, pool.heldout))
    assert heldout
    assert sorted([*train, *heldout]) == list(range(20))


@pytest.mark.integration
def test_built_in_rewards_read_the_last_turn_and_custom_ones_get_every_message(tmp_path):
    tokenizer = byte_level()

    def played(*texts, reward):
        parts = [tokenizer.encode(text) for text in texts]
        turns = zip(("assistant", "tool", "assistant"), texts, strict=False)
        messages = tuple({"role": role, "content": text} for role, text in turns)
        return replace(
            make_rollout([], prompt=make_prompt(answer="42")),
            response_ids_R=np.concatenate(parts),
            sampled_R=np.repeat(np.arange(len(parts)) % 2 == 0, list(map(len, parts))),
            episode=EpisodeSummary(
                reward=reward, num_turns=2, end_reason="done", messages=messages
            ),
        )

    rollouts = [
        played("call ", "42", " no idea", reward=0.5),
        played("call ", "7", "42", reward=None),
        played("42", reward=0.0),
    ]
    rewards = WON | {"right": {"kind": "numeric"}, "results": custom("num_results")}
    with closing(Rewarder(config_of(tmp_path, GAME | {"rewards": rewards}), tokenizer)) as rewarder:
        values = rewarder.submit(dict(enumerate(rollouts)), dict.fromkeys(range(3), "main"), 0)()
    assert list(values.values()) == [
        {"won": 0.5, "right": 0, "results": 1},
        {"won": None, "right": 1, "results": 1},
        {"won": 0, "right": 1, "results": 0},
    ]


def scored(num_reply_tokens, **summary):
    item = make_scored([-1, -1], [-2, -2])
    own = np.array([True, *[False] * num_reply_tokens, True])
    episode = EpisodeSummary(**summary)
    return replace(item, rollout=replace(make_rollout(-1.0 * own), sampled_R=own, episode=episode))


GOOD = scored(6, reward=0.75, num_turns=2, num_calls=3, num_errors=1, end_reason="done")
FAILED = scored(0, num_turns=1, end_reason="error", error="reset raised KeyError")


def test_episode_metrics_are_means_over_all_replicas(caplog):
    shards = [{0: GOOD}, {1: FAILED}, {2: make_scored([-1], [-1], branch="domain")}]
    means = {"turns": 1.5, "calls": 1.5, "call_errors": 0.5, "reply_tokens": 3, "reward": 0.75}
    means |= {"failed_fraction": 0.5, "end/done": 0.5, "end/error": 0.5}
    means |= {"end/max_turns": 0, "end/length": 0, "end/loop": 0}
    expected = {f"general/episode/{name}": mean for name, mean in means.items()}

    def report(peers):
        return EpisodeMonitor().report(0, shards[peers.index], peers, logs=not peers.index)

    assert on_replicas(3, report) == 3 * [expected | {"rollout/reply_tokens": 6}]
    assert caplog.text.count("reset raised KeyError") == 1


def test_an_environment_that_fails_from_the_start_or_keeps_failing_stops_the_run(tmp_path):
    with pytest.raises(ValueError, match=r"'general' .* reset raised KeyError"):
        EpisodeMonitor().report(0, {0: FAILED}, ALONE, logs=False)
    monitor = EpisodeMonitor()
    for step, item in enumerate([GOOD, FAILED, FAILED, GOOD, FAILED, FAILED]):
        monitor.report(step, {0: item}, ALONE, logs=False)
    with pytest.raises(ValueError, match="reset raised KeyError") as caught:
        monitor.report(6, {0: FAILED}, ALONE, logs=False)
    mark_if_final(caught.value, tmp_path / "trainer.log", attempt=1)
    assert is_final(tmp_path / "trainer.log")


def test_two_resets_of_one_row_have_separate_baselines():
    items = [
        replace(scored(1, seed=seed, num_turns=2, end_reason="done"), rewards={"won": reward})
        for seed, reward in [(5, 1.0), (5, 1.0), (8, 0.0), (8, 0.5)]
    ]
    rewarded = with_reward_advantages({"won": EnvironmentReward()}, dict(enumerate(items)), ALONE)
    assert [one.reward_advantage for one in rewarded.responses.values()] == [0, 0, -0.25, 0.25]


def test_a_tool_that_mostly_fails_is_named_even_if_it_is_rarely_called(caplog):
    outcomes = {"search": ["no index.db"] * 3, "add": [None] * 8 + ["overflow"]}
    item = scored(1, num_turns=2, end_reason="done", tool_outcomes=outcomes)
    monitor = EpisodeMonitor()
    for step in range(5):
        metrics = monitor.report(step, {0: item}, ALONE, logs=True)
    (warning,) = caplog.messages
    assert "'search'" in warning
    assert "no index.db" in warning
    assert metrics["general/episode/tool_failure_fraction"] == 4 / 12
