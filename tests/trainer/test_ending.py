"""Deadlines, best steps and early stopping, with fake engines and an injected clock."""

import math
import shutil
from dataclasses import replace

import pytest
from safetensors.torch import load_file

from megadistill.config import ConfigError, parse
from megadistill.config.schema import BestConfig
from megadistill.evaluate.report.effect import effects
from megadistill.launch.run_result import Ending, Validation
from megadistill.launch.rundir import RunDir, step_entries, step_of
from megadistill.launch.workflow import on_export
from megadistill.trainer import best, loop
from megadistill.trainer.deadline import Times, is_validation_due, plan_by_time
from megadistill.trainer.timing import Clock
from megadistill.trainer.validation import best_steps, num_without_gain
from tests.helpers.tiny import camopd_tree, float32, make_config
from tests.trainer.test_loop import Killed, attempt, numbers
from tests.trainer.test_sharded import train_on

pytestmark = pytest.mark.megatron

HELDOUT = {"all": {"pool": "medical", "teacher": "domain", "prompts": 2}}
TIMED = {
    "steps": 1000,
    "minutes": 5,
    "optimizer": {"lr": 0.01, "decay": "linear"},
    "checkpoint": {"every": 4},
}


def with_clock(stage, step_s=lambda step: 20, *, startup_s=10, kill_at=None):
    """Make a validation take 4 s, a checkpoint 3 s and a step `step_s`. `stage.now` is the time."""
    stage.now = startup_s
    stage.parts = replace(stage.parts, clock=Clock(0, lambda: stage.now))

    def slowed(method, seconds):
        def call(*args):
            stage.now += seconds
            return method(*args)

        return call

    def before_step():
        step = stage.state.step + len(stage.trainer.rates)
        if step == kill_at:
            raise Killed
        stage.now += step_s(step)

    stage.trainer.before_step = before_step
    stage.trainer.divergences = slowed(stage.trainer.divergences, 4)
    stage.trainer.save = slowed(stage.trainer.save, 3)
    return stage


def weight_of(model):
    return float(load_file(model / "model.safetensors")["model.weight"])


@pytest.mark.parametrize(
    ("changes", "step_s"),
    [
        ({}, lambda step: 20),
        ({"optimizer": {"lr": 0.01}}, lambda step: 8),
        ({"optimizer": {"lr": 0.01, "decay": "cosine", "warmup_steps": 50}}, lambda step: 20),
        ({"rollout": {"max_staleness": 1}}, lambda step: 4 if step < 10 else 20),
    ],
)
def test_a_run_uses_its_time_and_ends_with_a_decayed_rate(tmp_path, changes, step_s):
    stage = with_clock(attempt(tmp_path, **TIMED | changes), step_s).train()
    rates = stage.trainer.rates
    assert 270 <= stage.now <= 300
    falling = rates[rates.index(max(rates)) :]
    assert falling == sorted(falling, reverse=True)
    assert 0 < rates[-1] < max(rates) / 3
    result, progress = stage.run.read_result(), stage.run.read_progress()
    assert (result.ending.reason, result.seconds) == ("deadline", stage.now)
    assert progress.done
    assert progress.step == progress.steps == result.validations[-1].step == len(rates)
    assert stage.run.whole_checkpoints()[-1][0] == len(rates)
    assert weight_of(stage.run.export) == stage.trainer.weights


def test_ample_time_leaves_the_schedule_to_the_steps(tmp_path):
    stage = with_clock(attempt(tmp_path, **TIMED | {"steps": 4})).train()
    assert stage.trainer.rates == pytest.approx([0.01, 0.0075, 0.005, 0.0025])
    assert stage.run.read_result().ending.reason == "steps"


def test_a_run_whose_startup_takes_all_its_time_still_exports_one_step(tmp_path):
    stage = with_clock(attempt(tmp_path, **TIMED), startup_s=400).train()
    assert stage.trainer.rates == [0.01]
    assert stage.run.export.exists()


@pytest.mark.parametrize("kill_at", [3, 7])
def test_repeated_steps_keep_their_decisions_on_a_faster_machine(tmp_path, kill_at):
    killed = with_clock(attempt(tmp_path, **TIMED), kill_at=kill_at)
    with pytest.raises(Killed):
        killed.train()
    before = killed.rows
    assert 11 <= killed.run.read_progress().steps <= 13
    with killed.run.clock_file.open("a") as stream:
        stream.write('{"plan": {"st')
    resumed = with_clock(attempt(tmp_path, **TIMED), lambda step: 15).train()
    assert [*map(numbers, resumed.rows[: kill_at + 1])] == [*map(numbers, before)]
    used_s = before[resumed.state.step].get("time/used", 0) + resumed.now
    assert 270 <= used_s <= 300


def test_all_ranks_follow_the_first_ranks_clock(tmp_path):
    def prepare(stage):
        with_clock(stage)
        take_step = stage.trainer.replica.step

        def step(*args, learning_rate, accepts):
            stage.now += 1 if stage.trainer.rank else 60
            stage.trainer.rates.append(learning_rate)
            return take_step(*args, learning_rate=learning_rate, accepts=accepts)

        stage.trainer.replica.step = step

    first, second = train_on(2, tmp_path, prepare, **TIMED)
    assert first.trainer.rates == second.trainer.rates
    assert len(second.trainer.rates) == 4


def test_a_lost_clock_record_is_reported(tmp_path):
    stage = with_clock(attempt(tmp_path, **TIMED))
    stage.run.request_stop("asked")
    stage.train().run.clock_file.unlink()
    with pytest.raises(ValueError, match=r"clock\.jsonl"):
        attempt(tmp_path, **TIMED).train()


def test_more_minutes_continue_a_finished_run(tmp_path):
    first = with_clock(attempt(tmp_path, **TIMED), lambda step: 40).train()
    run, steps = first.run, len(first.trainer.rates)
    for change, is_done in [
        ({"minutes": 4}, True),
        ({"steps": 2000}, True),
        ({"minutes": 6}, False),
    ]:
        assert run.has_done(first.parts.config.model_copy(update=change)) == is_done
    with pytest.raises(ValueError, match="minutes: 5"):
        attempt(tmp_path, **TIMED | {"minutes": None})
    assert not with_clock(attempt(tmp_path, **TIMED), startup_s=0).train().trainer.rates

    longer = TIMED | {"minutes": 10}
    killed = with_clock(attempt(tmp_path, **longer), lambda step: 40, kill_at=steps + 1)
    with pytest.raises(Killed):
        killed.train()
    assert run.read_result().ending is None
    second = with_clock(attempt(tmp_path, **longer), lambda step: 40, startup_s=25).train()
    assert second.trainer.rates[0] == killed.trainer.rates[0] == pytest.approx(0.0055, abs=0.001)
    assert 550 <= first.now + second.now <= 600
    assert not second.parts.algorithm.is_in_first(0.75, steps + 1)
    assert weight_of(run.export) == second.trainer.weights
    assert weight_of(run.step_export(steps)) == first.trainer.weights


def test_more_steps_continue_a_decayed_run_on_the_longer_schedule(tmp_path):
    attempt(tmp_path, steps=2, optimizer=TIMED["optimizer"]).train()
    stage = attempt(tmp_path, steps=4, optimizer=TIMED["optimizer"]).train()
    assert stage.trainer.rates == pytest.approx([0.005, 0.0025])
    assert weight_of(stage.run.export) == stage.trainer.weights
    assert stage.run.read_result() is None


@pytest.mark.parametrize(
    ("left_s", "expected"),
    [
        (100, (True, True, 18)),
        (16, (True, False, 11)),
        (12, (False, False, 11)),
        (9, (True, True, 10)),
    ],
)
def test_optional_work_is_left_out_if_no_step_would_follow_it(left_s, expected):
    times = Times(trained_s=100, left_s=left_s, step_s=10, validation_s=5, save_s=8)
    plan = plan_by_time(make_config(camopd_tree(steps=99)), 10, times, wants_validation=True)
    assert (plan.validates, plan.saves, plan.total_steps) == expected


@pytest.mark.parametrize(
    ("steps", "every", "validation_s", "interval"),
    [(9999, 1, 1, 100), (200, 1, 1, 20), (9999, 1, 20, 180), (9999, 300, 1, 300)],
)
def test_validations_are_spaced_by_progress_and_cost(steps, every, validation_s, interval):
    config = make_config(camopd_tree(steps=steps, evaluate={"every": every}))
    times = Times(trained_s=400, left_s=600, step_s=1, validation_s=validation_s)
    due = [is_validation_due(config, times, steps_since=n, trained_since_s=n) for n in range(400)]
    assert due.index(True) == interval


@pytest.mark.parametrize(("left_s", "is_due"), [(60, False), (200, True)])
def test_no_validation_comes_just_before_the_last(left_s, is_due):
    config = make_config(camopd_tree(steps=99, evaluate={"every": 1}))
    times = Times(trained_s=400, left_s=left_s, step_s=10, validation_s=25)
    assert is_validation_due(config, times, steps_since=40, trained_since_s=400) == is_due


@pytest.mark.parametrize(
    ("reason", "step", "steps", "minutes", "holds"),
    [
        ("steps", 10, 10, 9, True),
        ("steps", 10, 11, 5, False),
        ("plateau", 6, 10, 5, True),
        ("plateau", 6, 10, 6, False),
    ],
)
def test_a_run_continues_only_if_the_new_limits_allow_a_step(reason, step, steps, minutes, holds):
    ending = Ending(reason=reason, step=step, max_steps=10, minutes=5)
    assert ending.holds_for(make_config(camopd_tree(steps=steps, minutes=minutes))) == holds


def test_ties_and_non_finite_losses_are_no_improvement():
    validations = [
        Validation(step=step, metrics={"a": loss or math.nan}, loss=loss)
        for step, loss in enumerate([None, 2.0, 2.0, None], 1)
    ]
    assert best_steps(BestConfig(metrics={"a": 1}, keep=1), validations) == {2}
    assert num_without_gain(validations) == 2
    assert num_without_gain(validations[:1]) == 1


@pytest.mark.parametrize(("keep_by", "steps"), [(None, {1, 2, 3}), (["b"], {2, 3}), ([], {2})])
def test_only_the_named_metrics_keep_their_own_best_step(keep_by, steps):
    validations = [
        Validation(step=step, metrics={"a": a, "b": b}, loss=a + b)
        for step, (a, b) in enumerate([(1, 9), (3, 3), (9, 1)], 1)
    ]
    config = BestConfig(metrics={"a": 1, "b": 1}, keep=1, keep_by=keep_by)
    assert best_steps(config, validations) == steps


def test_no_step_is_kept_by_a_metric_that_the_loss_lacks():
    with pytest.raises(ValueError, match=r"keep_by.*'b'"):
        parse(BestConfig, {"metrics": {"a": 1}, "keep_by": ["b"]})


CURVE = [(0, 0), (9, 1), (6, 2), (3, 2), (1, 4), (5, 5), (4, 3), (3, 3), (2, 2)]
"""The two metrics by step. The losses of steps 1 to 8 are 11, 10, 7, 9, 15, 10, 9 and 6."""


def validated(folder, curve=CURVE, **changes):
    best = {"metrics": {"all/forward_kl": 1, "all/reverse_kl": 2}, "keep": 1, "patience": 2}
    evaluate = {"every": 1, "heldout": HELDOUT, "best": best}
    stage = attempt(folder, **{"steps": 7, "evaluate": evaluate} | changes)
    stage.weights = {}

    def divergences(student, teacher, spans):
        step = stage.state.step + len(stage.trainer.rates)
        stage.weights[step] = stage.trainer.weights
        return [float32([value] * len(spans)) for value in curve[step]]

    stage.trainer.divergences = divergences
    return stage


def kept_weights(run):
    return {step_of(model): weight_of(model) for model in step_entries(run.best)}


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return validated(tmp_path_factory.mktemp("whole")).train()


def test_a_run_stops_on_a_plateau_and_exports_its_best_step(whole):
    run = whole.run
    result = run.read_result()
    assert (result.ending.reason, result.ending.step, result.export_step) == ("plateau", 5, 3)
    assert [one.loss for one in result.validations] == [0, 11, 10, 7, 9, 15]
    assert [run.path / one.path for one in result.kept] == [*map(run.best_export, (3, 4, 1))]
    assert kept_weights(run) == {step: whole.weights[step] for step in (1, 3, 4)}
    assert weight_of(run.export) == whole.weights[3]
    assert " 3 steps on " in (run.export / "README.md").read_text()
    assert sorted(effects(run)["after"]) == [2, 3]
    assert on_export.step_of(run, run.export) == 3


@pytest.mark.parametrize(
    ("owner", "name", "call"),
    [
        (RunDir, "record_export", 3),
        (RunDir, "write_result", 5),
        (best, "delete", 1),
        (RunDir, "complete_checkpoint", 3),
        (loop, "export_final", 1),
        (RunDir, "record_export", 5),
    ],
)
def test_a_kill_leaves_the_best_steps_consistent(whole, tmp_path, monkeypatch, owner, name, call):
    original = getattr(owner, name)
    calls = []

    def deadly(*args):
        calls.append(args)
        if len(calls) == call:
            raise Killed
        return original(*args)

    monkeypatch.setattr(owner, name, deadly)
    checkpoint = {"every": 2, "export_dir": str(tmp_path / "out")}
    killed = validated(tmp_path, checkpoint=checkpoint)
    with pytest.raises(Killed):
        killed.train()
    for one in killed.run.read_result().kept:
        assert weight_of(killed.run.path / one.path) == whole.weights[one.step]
    run = validated(tmp_path, checkpoint=checkpoint).train().run
    assert run.read_result() == whole.run.read_result()
    assert kept_weights(run) == kept_weights(whole.run)
    assert weight_of(tmp_path / "out") == whole.weights[3]


def test_the_checkpoints_best_step_returns_if_repeated_steps_turn_out_worse(whole, tmp_path):
    """GPUs do not repeat a step bitwise."""
    with pytest.raises(Killed):
        with_clock(validated(tmp_path), kill_at=3).train()
    run = validated(tmp_path, [*CURVE[:3], (9, 9), (9, 9)]).train().run
    assert sorted(kept_weights(run)) == [1, 2]
    assert weight_of(run.export) == whole.weights[2]


def test_an_extended_run_has_new_patience_and_tolerates_deleted_models(tmp_path):
    run = validated(tmp_path).train().run
    shutil.rmtree(run.best_export(4))
    (run.best_export(3) / "notes.txt").write_text("mine")
    stage = validated(tmp_path, steps=8).train()
    assert [one.step for one in run.read_result().kept] == [8, 1]
    assert weight_of(run.export) == stage.weights[8]
    assert run.step_exports() == [run.step_export(3)]
    assert [file.read_text() for file in run.best.glob("*/notes.txt")] == ["mine"]


@pytest.mark.parametrize(
    ("evaluate", "error"),
    [
        ({"heldout": HELDOUT, "best": {"metrics": {"all/nll": 1}}}, "best.metrics.*all/nll"),
        ({"best": {"metrics": {"all/nll": 1}}}, "best: .*heldout"),
        ({"answers": {"a": {"pool": "medical", "teacher": "who"}}}, "answers.a.teacher.*who"),
        (
            {"answers": {"a": {"pool": "medical", "teacher_context": {"kind": "last_turn"}}}},
            "teacher_context.*last_turn",
        ),
    ],
)
def test_a_validation_that_cannot_work_is_rejected(evaluate, error):
    with pytest.raises(ConfigError, match=error):
        make_config(camopd_tree(evaluate=evaluate))


def test_a_heldout_pool_cannot_be_trained_on():
    tree = camopd_tree()
    tree["data"]["pools"]["medical"]["heldout"] = True
    with pytest.raises(ConfigError, match=r"algorithm\.domain\.pool.*medical"):
        make_config(tree)
