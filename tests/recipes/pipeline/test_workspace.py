"""Edits to the config of one of a pipeline's runs."""

import shutil

import pytest

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.workspace.directory import Workspace
from tests.launch.configs import make_config


def two_runs(root, lr=1e-5, **second):
    """Return the stages of a run, and of another that starts from its export."""
    tree = {"base": "base", "specialist": "specialist", "output": str(root)}
    workspace = Workspace(parse(RecoverConfig, tree))
    runs_dir = str(workspace.runs)
    first = workspace.training(make_config(name="one", runs_dir=runs_dir, optimizer={"lr": lr}))
    student = {"path": str(first.run.export)}
    config = make_config(name="two", runs_dir=runs_dir, student=student, **second)
    return first, workspace.training(config)


def start(stage, *, has_trained=True):
    stage.begin()
    stage.run.begin_attempt()
    if has_trained:
        stage.run.metrics_file.write_text('{"step": 1}\n')


def test_an_edit_of_a_started_run_names_the_file_the_key_and_the_directory(tmp_path):
    first, _ = two_runs(tmp_path)
    start(first)
    with pytest.raises(ValueError, match=r"configs/one\.yaml.*optimizer\.lr.*delete \S*runs/one"):
        two_runs(tmp_path, lr=2e-5)
    shutil.rmtree(first.run.path)
    assert two_runs(tmp_path, lr=2e-5)[0].digest != first.digest


def test_a_run_that_failed_before_its_first_step_takes_the_edit(tmp_path):
    start(two_runs(tmp_path)[0], has_trained=False)
    edited, _ = two_runs(tmp_path, lr=2e-5)
    edited.begin()
    assert edited.run.load_config().optimizer.lr == 2e-5


def test_a_run_is_rejected_once_the_run_that_it_started_from_has_changed(tmp_path):
    start(two_runs(tmp_path)[1])
    with pytest.raises(ValueError, match=r"delete \S*runs/two"):
        two_runs(tmp_path, lr=2e-5)


def test_neither_an_export_nor_a_change_of_layout_affects_a_started_run(tmp_path):
    first, second = two_runs(tmp_path)
    start(second)
    first.run.export.mkdir(parents=True)
    assert two_runs(tmp_path, parallel={"threads": 2})[1].digest == second.digest
