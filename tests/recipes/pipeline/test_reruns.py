"""Running `recover` again, with the real command and driver but on simulated results."""

import re
import shutil
from contextlib import suppress
from unittest import mock

import pytest
from ruamel.yaml import YAML

from megadistill.config.core_yaml import write_yaml
from megadistill.config.loading import apply_overrides
from megadistill.launch.rundir import RunDir
from megadistill.recipes.pipeline.report import results_page
from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.migrations.simulated_pipelines import (
    INPUTS,
    OUTPUT,
    RECOVER,
    SETTINGS,
    Scenario,
    simulated,
    write_inputs,
)
from tests.migrations.support import run_cli

pytestmark = pytest.mark.integration

RUN = RunDir(OUTPUT / "runs/conversations")
CONFIG = OUTPUT / "configs/conversations.yaml"


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(INPUTS)


@pytest.fixture
def without_charts(monkeypatch):
    monkeypatch.setattr(results_page, "_charts", lambda *_: [])


def recover(options="", failing=None, **results):
    """Return the command's exit code, and its stages. A failing run has saved no best step."""
    scenario = Scenario(RECOVER, results=results)
    with simulated(scenario, failing=failing, keeps_best=False) as stages:
        return run_cli(f"{RECOVER} {options} {SETTINGS} probes=0"), stages


def interrupt(options, function):
    """Run the command, and press Ctrl-C when it calls this function."""
    with mock.patch(function, side_effect=KeyboardInterrupt) as call, suppress(KeyboardInterrupt):
        recover(options)
    assert call.called


def delivered():
    return (OUTPUT / "model/model.safetensors").read_text()


@pytest.mark.usefixtures("without_charts")
def test_more_minutes_continue_the_run_even_if_it_is_interrupted(capsys):
    assert recover("--minutes 20")[0] == 0
    first, model, checkpoints = RUN.load_config(), delivered(), RUN.whole_checkpoints()
    assert checkpoints
    interrupt("--minutes 25", "megadistill.recipes.scheduler.phases.Driver._run_without_jobs")
    assert (RUN.read_progress().done, delivered()) == (False, model)
    code, stages = recover("--minutes 25")
    assert (code, stages[:2]) == (0, ["conversations", "measure-models"])
    assert RUN.load_config().minutes == pytest.approx(first.minutes + 5)
    assert RUN.whole_checkpoints() == checkpoints
    assert delivered() != model
    assert recover("--minutes 25") == (0, [])
    for options in ("--minutes 20", ""):
        assert recover(options) == (2, [])
        assert re.search("minutes: found .* budget of 25", "".join(capsys.readouterr()))


@pytest.mark.usefixtures("without_charts")
def test_more_minutes_make_a_new_plan_if_no_work_is_done():
    interrupt("--minutes 1", "megadistill.recipes.recover.pipeline.follow_path")
    assert "fit" in recover("--minutes 60")[1]


@pytest.mark.usefixtures("without_charts")
@pytest.mark.parametrize("change", ["", "--method fit"])
def test_a_rerun_retries_failed_training_or_gives_it_up(change, capsys):
    assert recover("--minutes 20", failing="conversations")[0] == 0
    assert "models/fit-" in delivered()
    assert Outcome.read(OUTPUT).failures
    code, stages = recover(f"--minutes 20 {change}")
    assert (code, stages[:1]) == (0, [] if change else ["conversations"])
    assert ("models/fit-" in delivered()) == bool(change)
    assert Outcome.read(OUTPUT).is_complete
    if change:
        assert recover(f"--minutes 30 {change}") == (2, [])
        assert re.search("minutes: found 30.* no training", "".join(capsys.readouterr()))


@pytest.mark.usefixtures("without_charts")
def test_training_that_was_given_up_can_be_resumed_if_the_fit_fails(monkeypatch):
    monkeypatch.setattr("megadistill.recipes.recover.pipeline.fit_problem", lambda *_: "Sizes.")
    assert recover(failing="conversations")[0] == 2
    assert recover("--method fit") == (2, [])
    code, stages = recover("--method auto")
    assert (code, stages[0]) == (0, "conversations")


@pytest.mark.usefixtures("without_charts")
def test_an_edited_config_is_trained_once_the_old_run_is_deleted(capsys):
    assert recover()[0] == 0
    assert not RUN.whole_checkpoints()
    assert recover("--minutes 500") == (2, [])
    assert re.search("minutes: found 500.* without a budget", "".join(capsys.readouterr()))

    edits = {"optimizer.lr": 1.5e-6, "evaluate.best": None}
    CONFIG.write_text(write_yaml(apply_overrides(YAML(typ="safe").load(CONFIG), edits)))
    assert recover() == (2, [])
    assert re.search(r"optimizer\.lr.* delete .*runs/conversations", "".join(capsys.readouterr()))
    shutil.rmtree(RUN.path)
    assert recover() == (0, ["conversations", "measure-models", "test"])
    assert delivered().endswith("conversations/export")
    assert "1.5e-06" in (OUTPUT / "model/README.md").read_text()


@pytest.mark.parametrize(
    ("options", "specialist", "reason"),
    [
        ("", (0.0, 1.0), "scores 0 on the validation rows"),
        ("--minutes 1", (0.8, 0.001), "Keep using it"),
    ],
)
def test_inputs_that_leave_nothing_to_do_get_a_report_but_no_model(options, specialist, reason):
    code, stages = recover(options, specialist=specialist)
    assert code == 1
    assert not {"fit", "conversations"} & set(stages)
    outcome = Outcome.read(OUTPUT)
    assert (list(outcome.models), outcome.closest_dir) == (["base", "specialist"], None)
    assert reason in outcome.report.read_text()
    assert not (OUTPUT / "model").exists()
    assert recover(options) == (1, [])


@pytest.mark.usefixtures("without_charts")
def test_a_run_that_lacked_memory_is_reported_and_larger_hardware_adds_it(caplog):
    with mock.patch("megadistill.recipes.pipeline.hardware.machine.quickest", return_value=None):
        assert recover()[0] == 0
    assert "Nothing will be trained" in caplog.text
    assert "lack of memory" in Outcome.read(OUTPUT).verdict
    assert recover() == (0, [])
    with simulated(Scenario(RECOVER, memory_gib=64)) as stages:
        assert run_cli(f"recover {OUTPUT}") == 0
    assert stages[-3:] == ["conversations", "measure-models", "test"]
    assert "memory" not in Outcome.read(OUTPUT).verdict
