"""`recover --minutes` keeps its promise, or says that it cannot, on a simulated clock."""

import re
from dataclasses import replace
from itertools import pairwise
from unittest import mock

import pytest

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.hardware import machine
from megadistill.recipes.pipeline.mixture.answers import answer
from megadistill.recipes.pipeline.presets import RUN
from megadistill.recipes.pipeline.sizing.budget import DELIVERY_S, GRACE
from megadistill.recipes.pipeline.sizing.fit_sizes import fit_s
from megadistill.recipes.pipeline.stages import measuring
from tests.recipes.pipeline.plans import planned
from tests.recipes.pipeline.simulation import TWO_CORES, on, returned_path


@pytest.fixture
def plan_for(recover_settings, tmp_path):
    return lambda cpu=TWO_CORES, **settings: planned(recover_settings | settings, tmp_path, cpu)[1]


def wall_minutes(simulation):
    return (simulation.seconds + simulation.slowdown * DELIVERY_S) / 60


@pytest.mark.parametrize("settings", [{}, {"method": "fit"}, on(1, 8)], ids=["cpu", "fit", "gpu"])
def test_the_minutes_pick_the_largest_size_that_fits(plan_for, large, settings):
    settings = settings | (large if "cluster" in settings else {})
    default = plan_for(**settings)
    minutes = (default.budgeted_s + DELIVERY_S) / 60
    plans = [plan_for(minutes=factor * minutes, **settings) for factor in (0.01, 0.99, 1.001, 100)]
    assert [plan.size for plan in plans] == ["tiny", "small", "default", "large"]
    assert (plans[2].sizes, plans[2].seconds) == (default.sizes, default.seconds)
    for smaller, larger in pairwise(plans):
        assert smaller.budgeted_s < larger.budgeted_s
        assert smaller.fit_tokens <= larger.fit_tokens
        assert smaller.mixture.size <= larger.mixture.size


def test_longer_rows_get_fewer_steps_but_about_as_many_tokens(plan_for):
    short, long = (plan_for(max_tokens=tokens).runs[RUN] for tokens in (8, 64))
    assert long.steps < 0.7 * short.steps
    assert long.steps * long.layout.step_s == pytest.approx(short.steps * short.layout.step_s, 0.3)


def test_without_a_budget_the_work_does_not_depend_on_the_speed(plan_for):
    slow = plan_for(replace(TWO_CORES, flops=9e9, bandwidth=2e9, decode_s=0.6))
    fast = plan_for()
    assert slow.budgeted_s > 5 * fast.budgeted_s
    run = replace(slow.runs[RUN], layout=fast.runs[RUN].layout)
    assert replace(slow, seconds=fast.seconds, runs={RUN: run}) == fast
    assert not run.is_timed


def test_a_cpu_with_bf16_is_expected_to_fit_at_its_speed_in_fp32(recover_settings):
    config = parse(RecoverConfig, recover_settings | {"output": "unused"})

    def fit_seconds(*, has_bf16, bf16_factor=1):
        def measure(_spec, precision, _tokens):
            factor = bf16_factor if precision == "bf16" else 1
            return replace(TWO_CORES, flops=factor * TWO_CORES.flops)

        with mock.patch.multiple(machine, measured_cpu=measure, multiplies_bf16=lambda: has_bf16):
            detected = machine.detect_hardware(config, config.base)
        assert detected.hardware.flops == bf16_factor * TWO_CORES.flops
        return fit_s(machine.Machine.of(config, config.base, detected), 30_000)

    assert fit_seconds(has_bf16=True, bf16_factor=4) == fit_seconds(has_bf16=False)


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
    assert "At its shortest" not in caplog.text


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


def test_a_budget_that_is_too_short_is_announced_before_any_work_with_one_that_is_not(
    simulate_recover, tmp_path, caplog
):
    logs = []
    options = {"abilities": {"format": (1, 0, 1)}, "on_stage": lambda _: logs.append(caplog.text)}
    simulation, findings = simulate_recover({"minutes": 1, "probes": None}, **options)
    enough = int(re.search(r"--minutes 1 is too short .* --minutes (\d+)", logs[0])[1])
    announced = int(re.search(r"--minutes 1 will be exceeded.* (\d+) minutes", logs[0])[1])
    assert any("--minutes 1 is too short" in warning for warning in findings.warnings)
    assert wall_minutes(simulation) == pytest.approx(announced, rel=0.2)
    assert f"runs/{RUN}" in returned_path(findings)

    caplog.clear()
    settings = {"minutes": enough, "probes": None, "output": str(tmp_path / "enough/out")}
    simulation, findings = simulate_recover(settings, **options)
    assert "--minutes" not in caplog.text
    assert (findings.candidate_split, findings.abilities.prompted) == ("validation", ("format",))


def test_the_budget_that_is_needed_is_corrected_once_the_thoughts_are_known(
    simulate_recover, caplog
):
    simulate_recover({"minutes": 30}, thoughts={"base": [300], "specialist": [300]})
    first, second = map(int, re.findall(r"needs about --minutes (\d+)", caplog.text))
    assert second > 2 * first


def test_a_far_slower_machine_is_announced_before_the_run(simulate_recover, caplog):
    logs = {}
    simulation, findings = simulate_recover(
        {"minutes": 20}, slowdown=4, on_stage=lambda stage: logs.update({stage.name: caplog.text})
    )
    announced = int(re.search(r"--minutes 20 will .* (\d+) minutes", logs[RUN])[1])
    assert wall_minutes(simulation) == pytest.approx(announced, abs=1)
    assert (findings.returned, findings.split) == ("recovered", "test")
