"""`recover --minutes` keeps its promise, or says that it cannot, on a simulated clock."""

import re
from dataclasses import replace

import pytest

from megadistill.pipelines.mixture.answers import answer
from megadistill.pipelines.plan.budget import DELIVERY_S, GRACE
from megadistill.pipelines.plan.plan import FIT, MIN_STEPS, train_key
from megadistill.pipelines.presets import RUN
from megadistill.pipelines.stages import measuring
from tests.pipelines.plans import planned
from tests.pipelines.simulation import TWO_CORES, on, returned_path


@pytest.fixture
def plan_for(recover_settings, tmp_path):
    return lambda cpu=TWO_CORES, **settings: planned(recover_settings | settings, tmp_path, cpu)[1]


def wall_minutes(simulation):
    return (simulation.seconds + simulation.slowdown * DELIVERY_S) / 60


@pytest.mark.parametrize("on_gpus", [False, True])
def test_plans_grow_with_the_minutes_and_use_them(plan_for, large, on_gpus):
    settings = large | on(1, 8) if on_gpus else {}
    plans = {minutes: plan_for(minutes=minutes, **settings) for minutes in (20, 60, 240)}
    for minutes, plan in plans.items():
        run = plan.runs[RUN]
        used = 0.95 if run.steps < run.max_steps else 0.7  # A run is not stretched without limit.
        assert used * minutes < (plan.budgeted_s + DELIVERY_S) / 60 <= minutes
    sizes = [
        (one.runs[RUN].steps, one.mixture.size, one.fit_tokens, one.sizes.general_rows["test"])
        for one in plans.values()
    ]
    for short, medium, long in zip(*sizes, strict=True):
        assert short <= medium <= long > short
    assert plans[240].split == "validation"
    assert plans[240].seconds[FIT] + plans[240].seconds[train_key(RUN)] > 0.6 * 240 * 60


def test_half_an_hour_goes_to_the_fit_and_the_run_rather_than_to_validation(plan_for):
    plan = plan_for(minutes=30, ifeval=0)
    assert plan.split == "test"
    assert plan.seconds[FIT] + plan.seconds[train_key(RUN)] > 0.5 * 30 * 60


def test_a_fit_alone_grows_with_the_minutes_and_ends_within_them(plan_for):
    plans = {minutes: plan_for(method="fit", minutes=minutes) for minutes in (14, 30, 60)}
    for minutes, plan in plans.items():
        assert 0.65 * minutes < (plan.budgeted_s + DELIVERY_S) / 60 <= minutes
    assert plans[14].fit_tokens < plans[30].fit_tokens < plans[60].fit_tokens


def test_without_a_budget_the_work_does_not_depend_on_the_speed(plan_for):
    slow = plan_for(replace(TWO_CORES, flops=9e9, bandwidth=2e9, decode_s=0.6))
    fast = plan_for()
    assert slow.budgeted_s > 5 * fast.budgeted_s
    run = replace(slow.runs[RUN], layout=fast.runs[RUN].layout)
    assert replace(slow, seconds=fast.seconds, runs={RUN: run}) == fast
    assert not run.is_timed


def test_a_budget_does_not_reduce_what_the_user_has_set(plan_for):
    plan = plan_for(minutes=5, steps=300, answer_tokens=200, max_tokens=100)
    run = plan.runs[RUN]
    assert (run.steps, run.max_steps, run.is_timed) == (300, 300, False)
    assert (plan.sizes.answer_tokens, plan.mixture.recipe.general_tokens) == (200, 100)
    with_ifeval, without = (plan_for(minutes=30, ifeval=prompts) for prompts in (541, 0))
    assert with_ifeval.runs == without.runs
    assert with_ifeval.extra_s > without.extra_s == 0


def test_camopd_ends_on_a_domain_step(plan_for):
    assert plan_for(method="camopd", steps=3).runs[RUN].max_steps == 4


@pytest.mark.parametrize(
    ("method", "minutes", "slowdown", "cores"),
    [("auto", 17, 1.25, 2), ("auto", 60, 0.7, 1), ("auto", 240, 2, 2), ("average", 60, 1.5, 2)],
)
def test_the_work_ends_on_time_although_the_estimates_are_wrong(
    simulate_recover, caplog, method, minutes, slowdown, cores
):
    settings = {"method": method, "minutes": minutes}
    simulation, _ = simulate_recover(settings, slowdown=slowdown, cores=cores)
    assert 0.9 * minutes < wall_minutes(simulation) <= GRACE * minutes
    assert "--minutes" not in caplog.text


def test_a_short_budget_measures_each_model_once_and_starts_six_engines(simulate_recover):
    stages = []
    simulation, findings = simulate_recover({"minutes": 15}, on_stage=stages.append)
    assert list(findings.tested) == ["base", "specialist", "recovered"]
    assert [one.split for one in simulation.measured] == 3 * ["test"]
    assert simulation.runs[RUN].rollout is None
    sampling = (measuring.probe, measuring.sample, measuring.measure, answer)
    starts = (
        min(stage.limits.concurrency, sum(shard.function in sampling for shard in stage.shards))
        for stage in stages
        if stage.name != RUN
    )
    assert sum(starts) <= 6


def test_a_budget_that_is_too_short_is_announced_before_any_work(
    simulate_recover, plan_for, caplog
):
    logs = []
    simulation, findings = simulate_recover(
        {"minutes": 1}, on_stage=lambda _: logs.append(caplog.text)
    )
    announced = int(re.search(r"--minutes 1 .* (\d+) minutes", logs[0])[1])
    assert wall_minutes(simulation) == pytest.approx(announced, rel=0.2)
    assert f"runs/{RUN}" in returned_path(findings)
    assert plan_for(minutes=1).runs[RUN].steps == MIN_STEPS
    assert plan_for(minutes=announced).budgeted_s <= 60 * announced


def test_a_far_slower_machine_is_announced_before_the_run(simulate_recover, caplog):
    logs = {}
    simulation, findings = simulate_recover(
        {"minutes": 20}, slowdown=4, on_stage=lambda stage: logs.update({stage.name: caplog.text})
    )
    announced = int(re.search(r"--minutes 20 .* (\d+) minutes", logs[RUN])[1])
    assert wall_minutes(simulation) == pytest.approx(announced, abs=1)
    assert (findings.returned, findings.split) == ("recovered", "test")
