"""`recover --minutes` keeps its promise, or says that it cannot, on a simulated clock."""

import re

import pytest

from megadistill.pipelines.budget import DELIVERY_S
from megadistill.pipelines.delivery import deliver
from tests.pipelines.simulation import returned_path

HOPELESS = {"specialist": (0.95, 1.0), "fit-1": (0.6, 0.1), "fit-2": (0.7, 0.1)}
"""Every further fit helps, but no model qualifies, so only the budget ends the search."""


def wall_minutes(simulation):
    return (simulation.seconds + simulation.slowdown * DELIVERY_S) / 60


@pytest.mark.parametrize(
    ("method", "minutes", "slowdown", "cores"),
    [
        ("auto", 17, 1, 2),
        ("auto", 17, 1.25, 2),
        ("auto", 25, 2, 2),
        ("auto", 30, 1, 1),
        ("auto", 45, 2, 1),
        ("auto", 60, 0.7, 2),
        ("auto", 240, 2, 2),
        ("fit", 20, 2, 2),
        ("average", 40, 2, 2),
    ],
)
def test_the_work_ends_on_time_and_uses_most_of_it(
    simulate_recover, caplog, method, minutes, slowdown, cores
):
    simulation, _ = simulate_recover(
        {"method": method, "minutes": minutes}, results=HOPELESS, slowdown=slowdown, cores=cores
    )
    assert 0.7 * minutes < wall_minutes(simulation) <= 1.2 * minutes
    assert "minutes" not in caplog.text
    assert ("conversations" in simulation.runs) == (method == "auto")


def test_fifteen_minutes_go_to_one_fit_and_a_short_run(simulate_recover):
    simulation, findings = simulate_recover({"minutes": 15})
    assert simulation.started[-4:] == ["fit-1", "conversations", "measure", "test"]
    assert simulation.runs["conversations"].steps >= 12
    assert list(findings.tested) == ["base", "specialist", "recovered"]


def test_a_budget_that_is_too_short_is_announced_before_any_work(simulate_recover, caplog):
    logs = []
    simulation, findings = simulate_recover(
        {"minutes": 1}, on_stage=lambda _: logs.append(caplog.text)
    )
    announced = int(re.search(r"--minutes 1 .* (\d+) minutes", logs[0])[1])
    assert wall_minutes(simulation) == pytest.approx(announced, rel=0.2)
    assert returned_path(findings).endswith("conversations/export")
    assert findings.split == "test"


def test_training_does_not_grow_into_the_announced_overrun(simulate_recover):
    simulation, _ = simulate_recover({"minutes": 1}, slowdown=0.3)
    assert {name: run.steps for name, run in simulation.runs.items()} == {"conversations": 12}


def test_a_far_slower_machine_is_announced_and_a_rerun_makes_up_for_the_test(
    simulate_recover, caplog, monkeypatch
):
    monkeypatch.setattr("megadistill.pipelines.delivery.results_page", lambda *_: "")
    logs = {}
    simulation, findings = simulate_recover(
        {"minutes": 20}, slowdown=4, on_stage=lambda stage: logs.update({stage.name: caplog.text})
    )
    announced = int(re.search(r"cannot end on time.* (\d+) minutes", logs["fit-1"])[1])
    assert wall_minutes(simulation) == pytest.approx(announced, abs=1)
    outcome = deliver(simulation.workspace, findings)
    assert (outcome.returned, outcome.split) == ("recovered", "validation")
    rerun, findings = simulate_recover({"minutes": 20}, slowdown=4)
    assert (rerun.started, findings.split) == (["test"], "test")


def test_the_test_shrinks_on_a_slow_machine(simulate_recover):
    settings = {"minutes": 25, "method": "fit"}
    simulation, findings = simulate_recover(settings, slowdown=2)
    assert (findings.split, wall_minutes(simulation) <= 30) == ("test", True)
    assert simulation.measured[-1].domain.count < simulation.measured[0].domain.count
    assert any("the test used" in caveat for caveat in findings.caveats)
