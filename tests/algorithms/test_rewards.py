"""Rewards in the advantage, the proximal teacher and IW-OPD, with numbers worked out by hand."""

import math
from dataclasses import replace

import numpy as np
import pytest

from megadistill.algorithms.gaps import advantage
from megadistill.algorithms.weights import weights_of
from megadistill.config import ConfigError, load
from megadistill.config.algorithm import MopdConfig
from megadistill.config.distillation import AdvantageConfig
from megadistill.config.schema import RunConfig
from tests.helpers.tiny import camopd_tree, float32, make_config, make_scored, mopd_of

CORRECT = {"correct": {"kind": "numeric", "weight": 2.0}}


def algorithm(*, scores=True, settings=None, **branch):
    branches = {"task": {"pool": "task", "rewards": CORRECT, **branch}}
    mopd = mopd_of(MopdConfig.model_validate({"branches": branches, **(settings or {})}))
    mopd.scores_student = scores
    return mopd


def answered(prompt, reward, gap=(0.0, 0.0), *, taught=True):
    student = [-1.0] * len(gap)
    item = make_scored(student, np.add(student, gap), branch="task", prompt_id=prompt)
    rewards = reward if isinstance(reward, dict) else {"correct": reward}
    aligned_R = None if taught else np.zeros(len(gap), bool)
    return replace(item, rewards=rewards, aligned_R=aligned_R)


def weights(mopd, selection):
    if mopd.scores_student:
        return np.array([sample.weights_R for sample in selection.samples])
    logprobs_R = float32([-1, -1])
    return np.array([weights_of(logprobs_R, s.known_RM, mopd.config) for s in selection.samples])


@pytest.mark.parametrize("scores", [True, False])
def test_the_advantage_is_the_gap_plus_the_weighted_reward_minus_its_group_mean(scores):
    # Prompt p has the mean 0.5, because its third response is unscored. Prompt q has the mean 1.
    batch = [
        answered("p", 1.0, [0.5, -0.25]),
        answered("p", 0.0, [0.25, 0.0]),
        answered("p", None, [-0.5, 0.5]),
        answered("q", 1.0, [0.125, 0.0]),
        answered("q", 1.0, [0.0, 0.0]),
    ]
    advantages = [[1.5, 0.75], [-0.75, -1.0], [-0.5, 0.5], [0.125, 0.0], [0.0, 0.0]]
    mopd = algorithm(teacher="general", scores=scores)
    selection = mopd.select(batch)
    np.testing.assert_allclose(weights(mopd, selection), np.divide(advantages, 5 * 2), rtol=1e-6)
    metrics = selection.metrics
    assert (metrics["task/reward/correct"], metrics["task/reward"]) == (0.75, 1.5)
    assert (metrics["task/unscored_fraction"], metrics["task/rewarded_fraction"]) == (0.2, 0.4)


@pytest.mark.parametrize("scores", [True, False])
def test_without_a_teacher_only_responses_with_an_advantage_are_trained(scores):
    rewards = [("p", 0.1), ("p", 0.1), ("p", 0.1), ("q", 1.0), ("q", 0.0)]
    mopd = algorithm(scores=scores)
    selection = mopd.select([answered(*pair, [3.0, 3.0], taught=False) for pair in rewards])
    assert selection.selected == [3, 4]
    # All five responses count in the mean.
    np.testing.assert_allclose(weights(mopd, selection), [[0.1, 0.1], [-0.1, -0.1]], rtol=1e-6)
    assert not any("gap" in key or "aligned" in key for key in selection.metrics)


def test_a_batch_without_any_advantage_still_has_a_sample_of_weight_zero():
    selection = algorithm().select([answered("p", 0.0, taught=False)] * 2)
    assert [sample.weights_R.tolist() for sample in selection.samples] == [[0, 0]]


def test_each_function_is_centered_over_the_responses_that_it_scored():
    rewards = CORRECT | {"length": {"kind": "token_f1", "weight": -1.0}}
    values = [(1.0, None), (0.0, 0.75), (None, 0.25)]
    batch = [answered("p", dict(zip(rewards, pair, strict=True)), taught=False) for pair in values]
    mopd = algorithm(rewards=rewards)
    np.testing.assert_allclose(6 * weights(mopd, mopd.select(batch))[:, 0], [1.0, -1.25, 0.25])


def test_gap_selection_keeps_every_rewarded_response():
    batch = [
        answered("p", 1.0),
        answered("p", 0.0),
        answered("q", 0.0, [4.0, 4.0]),
        answered("q", 0.0, [0.1, 0.1]),
    ]
    assert algorithm(teacher="general", mass=0.5).select(batch).selected == [0, 1, 2]


@pytest.mark.parametrize("scores", [True, False])
def test_an_unaligned_token_gets_the_reward_but_no_gap(scores):
    batch = [answered("p", reward, [0.5, 0.5]) for reward in (1.0, 0.0)]
    batch = [replace(item, aligned_R=np.array([True, False])) for item in batch]
    mopd = algorithm(teacher="general", scores=scores)
    selection = mopd.select(batch)
    np.testing.assert_allclose(4 * weights(mopd, selection), [[1.5, 1.0], [-0.5, -1.0]])
    assert (selection.metrics["task/aligned_fraction"], selection.metrics["task/gap"]) == (0.5, 0.5)


def test_beside_a_divergence_the_policy_gradient_has_only_the_reward():
    mopd = algorithm(teacher="general", settings={"loss": {"kind": "jsd"}})
    samples = mopd.select([answered("p", reward, [0.5, 0.5]) for reward in (1.0, 0.0)]).samples
    assert [sample.weights_R.tolist() for sample in samples] == [[0.25, 0.25], [-0.25, -0.25]]
    assert [sample.divergence_weights_R.tolist() for sample in samples] == [[0.25, 0.25]] * 2


def shipped(method):
    return load(RunConfig, f"configs/mopd/{method}.yaml").algorithm.advantage


def test_the_proximal_teacher_is_a_mixture_with_the_student():
    # The teacher gives 0.6, 0.3 and almost 0 to tokens that the student gives 0.1, 0.3 and 0.5.
    # A fifth of the teacher and four fifths of the student give them 0.2, 0.3 and 0.4.
    gap_R = float32([math.log(6), 0.0, -200.0])
    expected = [math.log(2), 0.0, math.log(0.8)]
    np.testing.assert_allclose(advantage(gap_R, shipped("proximal_teacher")), expected, atol=1e-6)
    assert advantage(float32([200.0]), AdvantageConfig(proximal=0.5)) == pytest.approx(199.30685)


def test_iw_opd_weights_a_token_by_the_gap_that_is_still_to_come():
    # Of the absolute gap of 4, the tokens have 0, 2, 3 and 3 before them.
    gap_R = float32([2.0, -1.0, 0.0, 1.0])
    assert advantage(gap_R, shipped("iw_opd")).tolist() == [3.0, -1.25, 0.0, 1.125]
    assert advantage(0 * gap_R, shipped("iw_opd")).tolist() == [0.0] * 4


def task_tree(branch=None, settings=None, **changes):
    branches = {"task": {"pool": "general", "rewards": CORRECT, **(branch or {})}}
    mopd = {"kind": "mopd", "branches": branches, **(settings or {})}
    return camopd_tree(algorithm=mopd, batch={"size": 4, "responses": 2}) | changes


@pytest.mark.parametrize(
    ("tree", "key"),
    [
        (task_tree(batch={"size": 4}), "batch.responses"),
        (task_tree({"rewards": {}}), "task.teacher"),
        (task_tree({"mass": 0.8}), "task.mass"),
        (task_tree({"rewards": {"r": {"kind": "math", "weight": 0}}}), "weight"),
        (task_tree({"rewards": {"r": {"kind": "regex"}}}), "pattern"),
        (task_tree({"rewards": {"r": {"kind": "reasoning_gym"}}}), "rewards.r.kind"),
        (task_tree(settings={"loss": {"kind": "jsd"}}), "loss.kind"),
        (task_tree(settings={"tokens": {"kind": "accepted"}}), "tokens.kind"),
        (task_tree(settings={"advantage": {"floor": 0.3}}), "advantage"),
        (task_tree(evaluate={"gradients": {"every": 1}}), "evaluate.gradients"),
        (
            task_tree({"teacher": "general"}, {"advantage": {"proximal": 0.2, "baseline": True}}),
            "proximal",
        ),
    ],
)
def test_settings_that_would_have_no_effect_or_a_wrong_one_are_rejected(tree, key):
    make_config(task_tree())
    with pytest.raises(ConfigError, match=key):
        make_config(tree)
