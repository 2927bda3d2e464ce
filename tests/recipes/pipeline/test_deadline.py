"""A budget is the deadline of a pipeline's run, and a larger one continues that run."""

from types import SimpleNamespace

import pytest

from megadistill.recipes.pipeline.hardware.sites import PLAN
from megadistill.recipes.pipeline.report.figures import all_series
from megadistill.recipes.pipeline.sizing.budget import DELIVERY_S
from megadistill.recipes.pipeline.sizing.plan import FIT, MIN_STEPS, TEST, Plan, train_key
from megadistill.recipes.pipeline.sizing.timeline import Timeline
from tests.recipes.pipeline.simulation import StoppedError, returned_path


@pytest.mark.parametrize(("fit_s", "test_s"), [(100, 200), (250, 500), (10, 160), (900, 1800)])
def test_the_runs_divide_the_time_that_the_test_leaves_at_the_measured_speed(fit_s, test_s):
    plan = SimpleNamespace(
        seconds={FIT: 100, train_key("a"): 300, train_key("b"): 100, TEST: 250},
        extra_s=50,
        runs=dict.fromkeys("ab", SimpleNamespace(is_timed=True)),
    )
    spent = []
    timeline = Timeline(SimpleNamespace(spent_s=lambda: sum(spent)), plan, minutes=20)
    spent.extend(fit_s for _ in timeline.phase(FIT, "Fitting", []))
    left_s = max(0, 1200 - DELIVERY_S - fit_s - test_s)
    assert timeline.time_for("a") == pytest.approx(0.75 * left_s)

    # The first run ends early, which says nothing about the machine.
    spent.extend(0.25 * left_s for _ in timeline.phase(train_key("a"), "Training", []))
    assert timeline.time_for("b") == pytest.approx(0.75 * left_s)


@pytest.mark.parametrize(("minutes", "slowdown"), [(22, 1), (30, 1.3), (65, 0.7), (240, 2)])
def test_the_work_fills_the_budget_on_faster_and_slower_machines(
    simulate_recover, minutes, slowdown
):
    _, findings = simulate_recover({"minutes": minutes}, slowdown=slowdown)
    assert 0.88 * minutes < findings.minutes + slowdown * DELIVERY_S / 60 <= 1.01 * minutes
    assert not any("At its shortest" in caveat for caveat in findings.caveats)


@pytest.mark.parametrize(("minutes", "slowdown"), [(1, 1), (15, 5)])
def test_a_budget_that_is_too_short_still_gives_a_model_and_one_warning(
    simulate_recover, caplog, minutes, slowdown
):
    simulation, findings = simulate_recover({"minutes": minutes}, slowdown=slowdown)
    assert simulation.runs["conversations"].steps >= MIN_STEPS
    assert findings.returned == "recovered"
    assert caplog.text.count(f"--minutes {minutes} is too short") == 1
    assert sum("will be exceeded" in caveat for caveat in findings.caveats) == 1


@pytest.mark.parametrize("improves", [True, False])
def test_without_validation_only_the_runs_own_loss_chooses(simulate_recover, improves):
    simulation, findings = simulate_recover(
        {"minutes": 30},
        losses=(1.0, 0.6, 0.5) if improves else (1.0, 1.2, 1.1),
        results={"fit" if improves else "conversations": (0.8, 0.001)},
    )
    assert len(simulation.fitted) == 1
    assert [one.split for one in simulation.measured if not one.part.index] == 3 * ["test"]
    assert ("runs/conversations" in returned_path(findings)) == improves
    assert any("than its start" in caveat for caveat in findings.caveats) != improves
    assert "validation rows" not in " ".join((findings.verdict, *findings.caveats))


def test_if_the_test_rows_reject_the_run_the_next_model_is_chosen_on_other_rows(simulate_recover):
    results = {"conversations": (0.2, 0.01), "fit": (0.8, 0.01)}
    simulation, findings = simulate_recover({"minutes": 20}, results=results)
    assert "models/fit-" in returned_path(findings)
    assert (findings.candidate_split, findings.split) == ("validation", "test")
    splits = [one.split for one in simulation.measured if not one.part.index]
    assert splits == 3 * ["test"] + 3 * ["validation"] + 3 * ["test"]
    assert "any choice" in str(all_series(findings)["domain"])
    replay, again = simulate_recover({"minutes": 20}, results=results)
    assert (replay.started, returned_path(again)) == ([], returned_path(findings))


def test_more_minutes_continue_the_run_and_a_failure_keeps_its_steps(simulate_recover):
    first, before = simulate_recover({"minutes": 40})
    replay, _ = simulate_recover({"minutes": 40}, slowdown=3)
    assert (replay.started, replay.runs) == ([], first.runs)
    _, failed = simulate_recover({"minutes": 55}, failing=["conversations"])
    assert (returned_path(failed), len(failed.failures)) == (returned_path(before), 1)

    second, after = simulate_recover({"minutes": 55})
    assert second.built == ["conversations"]
    old, new = (one.runs["conversations"] for one in (first, second))
    assert new.minutes == pytest.approx(old.minutes + 15)
    assert new.steps / new.minutes >= old.steps / old.minutes
    assert new.model_copy(update={"minutes": old.minutes, "steps": old.steps}) == old
    assert returned_path(after) != returned_path(before)


def test_more_minutes_do_not_take_away_the_model(simulate_recover):
    simulation, before = simulate_recover({"minutes": 20})
    assert (before.returned, len(simulation.fitted)) == ("recovered", 1)
    results = {"conversations/best": (0.2, 0.01)}
    _, after = simulate_recover({"minutes": 30}, results=results)
    assert "conversations/exports/" in returned_path(after)
    assert any("other saved ones" in caveat for caveat in after.caveats)


def test_minutes_that_are_added_before_the_run_also_raise_its_steps(simulate_recover):
    with pytest.raises(StoppedError):
        simulate_recover({"minutes": 40}, stop="measure")
    simulation, findings = simulate_recover({"minutes": 120})
    planned = simulation.workspace.decision(PLAN, Plan).runs["conversations"]
    assert simulation.runs["conversations"].steps == 3 * planned.max_steps
    assert findings.minutes == pytest.approx(120, abs=1)
    assert any("planned for --minutes 40" in caveat for caveat in findings.caveats)
    assert any("--minutes 40 is too short" in warning for warning in findings.warnings)
