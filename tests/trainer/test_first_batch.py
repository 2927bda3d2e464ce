"""The first batch's limits, and the checks of a run that scores in FP8."""

from dataclasses import replace

import numpy as np
import pytest

from megadistill.launch.runtime.final_errors import CheckError
from megadistill.trainer.fp8_check import check_first_scores, check_fp8_scores
from megadistill.trainer.startup import first_batch_limits
from tests.helpers.tiny import camopd_tree, make_config
from tests.trainer.test_loop import FakeTrainer, attempt, numbers
from tests.trainer.test_sharded import assert_same_run, train_on

pytestmark = pytest.mark.megatron  # The loop imports the real engine's type.

FP8 = {"precision": "fp8_emulated"}


@pytest.fixture(autouse=True)
def fp8_lowers_every_score(monkeypatch):
    """The gaps stay the same, so the error budget passes, but the engines disagree by 0.25."""
    score = FakeTrainer.score

    def rounded(trainer, model, spans):
        return [one - np.float32(0.25 * trainer.scores_fp8) for one in score(trainer, model, spans)]

    monkeypatch.setattr(FakeTrainer, "score", rounded)


def use_fp8(stage):
    stage.trainer.scores_fp8 = True
    return stage


def checked(stage):
    return check_first_scores(stage.parts, stage.state, stage.parts.collector.collect(0))


def test_the_batch_becomes_the_one_that_bf16_scoring_collects(tmp_path, caplog):
    _, expected = checked(attempt(tmp_path / "bf16", **FP8))
    stage = use_fp8(attempt(tmp_path / "fp8", **FP8))
    state, batch = checked(stage)
    assert numbers(batch.metrics) == numbers(expected.metrics)
    for ours, theirs in zip(batch.selection.samples, expected.selection.samples, strict=True):
        np.testing.assert_array_equal(ours.weights_R, theirs.weights_R)
    assert (state.scores_fp8, stage.trainer.scores_fp8) == (False, False)
    assert "log_ratio_absolute is 0.2500" in caplog.text


def test_scoring_again_keeps_the_rewards(tmp_path):
    collector = attempt(tmp_path, **FP8).parts.collector
    batch = collector.collect(0)
    scored = [replace(item, rewards={"r": float(n)}) for n, item in enumerate(batch.scored)]
    again = collector.score_again(replace(batch, scored=scored))
    assert [item.rewards["r"] for item in again.scored] == [0, 1, 2, 3]


def test_a_batch_within_the_limits_stays_in_fp8(tmp_path):
    stage = use_fp8(attempt(tmp_path, checks={"max_mean_log_ratio": 0.3}, **FP8))
    state, batch = checked(stage)
    assert batch.metrics["general/log_ratio_absolute"] == 0.25
    assert (state.scores_fp8, stage.trainer.scores_fp8) == (True, True)


def test_a_refusal_names_fp8(tmp_path):
    stage = use_fp8(attempt(tmp_path, checks={"fp8_over_budget": "refuse"}, **FP8))
    with pytest.raises(CheckError, match=r"FP8.*0\.2500.*checks\.fp8_over_budget=bf16") as raised:
        checked(stage)
    assert "not sampling" not in str(raised.value)


@pytest.mark.parametrize("action", ["bf16", "refuse"])
def test_an_engine_that_also_disagrees_in_bf16_is_not_blamed_on_fp8(action, tmp_path):
    stage = use_fp8(attempt(tmp_path, checks={"fp8_over_budget": action}, **FP8))
    stage.engines.error = 0.5
    with pytest.raises(CheckError, match=r"0\.5000.*not sampling from the student"):
        checked(stage)


def test_an_fp8_kv_cache_is_named(tmp_path):
    stage = attempt(tmp_path, rollout={"kv_cache_dtype": "fp8", "max_tokens": 8})
    stage.engines.error = 0.125
    with pytest.raises(CheckError, match=r"0\.1250.*rollout\.kv_cache_dtype=auto") as raised:
        checked(stage)
    assert "not sampling" not in str(raised.value)


def test_a_sharded_run_falls_back_and_its_first_checkpoint_remembers_that(tmp_path):
    settings = {"steps": 1, "checks": {"fp8_every": 0}, "optimizer": {"lr": 0.01}, **FP8}
    (bf16,) = train_on(1, tmp_path / "bf16", **settings)
    assert_same_run(train_on(3, tmp_path / "fp8", use_fp8, **settings)[0].run, bf16.run)
    (resumed,) = train_on(1, tmp_path / "fp8", **settings)
    assert (resumed.state.step, resumed.state.scores_fp8) == (1, False)


@pytest.mark.parametrize(
    ("precision", "error", "passes"),
    [
        ("fp32", 0.0305, False),
        ("bf16", 0.0305, True),
        ("fp8_emulated", 0.0305, True),
        ("bf16", 0.125, False),
    ],
)
def test_the_limit_follows_from_the_precision(precision, error, passes, tmp_path):
    stage = attempt(tmp_path, precision=precision)
    stage.engines.error = error
    if passes:
        _, batch = checked(stage)
        assert batch.metrics["general/log_ratio_absolute"] == pytest.approx(error, abs=1e-5)
    else:
        with pytest.raises(CheckError, match=r"checks\.max_mean_log_ratio"):
            checked(stage)


def test_an_engine_that_cannot_compute_in_fp32_gets_the_limits_of_bf16(tmp_path):
    (tmp_path / "config.json").write_text('{"linear_num_key_heads": 16}')
    tree = camopd_tree(precision="fp32", student={"path": str(tmp_path)})
    config = make_config(tree | {"checks": {"max_masked_fraction": 0.001}})
    assert first_batch_limits(config) == {"max_mean_log_ratio": 0.08, "max_masked_fraction": 0.001}


def test_fp8_is_compared_at_every_step_until_the_student_differs_from_its_teachers(tmp_path):
    stage = use_fp8(attempt(tmp_path, **FP8))
    state = stage.state
    compared = []
    for step, offset in enumerate([0.0, 0.0, 0.25, 0.25]):
        stage.trainer.offsets["domain"] = offset
        state, metrics = check_fp8_scores(stage.parts, replace(state, step=step))
        compared.append("fp8/rank_flips" in metrics)
    assert compared == [True, True, True, False]
    assert state.scores_fp8
