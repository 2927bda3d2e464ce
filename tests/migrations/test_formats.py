"""New directories record their format, and newer ones are rejected before anything is modified."""

import json
import shutil

import pytest

from megadistill.config import RunConfig, load
from megadistill.evaluate.study.work import Study
from megadistill.launch.rundir import WHOLE, RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.settings.formats import CURRENT_FORMAT, FormatError, read_format
from tests.migrations.support import contents, run_cli

NEWER = CURRENT_FORMAT + 1
COMMANDS = {
    "runs/camopd": [
        "train camopd.yaml",
        "train runs/camopd",
        "submit camopd.yaml",
        "status runs/camopd",
        "status runs/camopd --watch",
        "cancel runs/camopd",
        "report runs/camopd",
        "gradients runs/camopd",
        "profile runs/camopd",
        "config check runs/camopd/config.yaml --models",
    ],
    "runs/sft": ["campaign campaign.yaml --local"],
    "runs/campaign": [
        "campaign campaign.yaml --local",
        "campaign resume runs/campaign --local",
        "status runs/campaign",
        "cancel runs/campaign",
    ],
    "runs/refine": ["refine refine.yaml", "refine runs/refine/config.yaml", "status runs/refine"],
    "runs/eval": ["eval eval.yaml", "eval compare runs/eval/results/local", "status runs/eval"],
    "runs/study": [
        "study study.yaml --local",
        "study report runs/study",
        "study report study.yaml",
    ],
    "prepared": ["prepare prepare.yaml"],
}


@pytest.fixture
def version():
    return "0.2"


@pytest.mark.parametrize("directory", COMMANDS)
def test_every_command_rejects_a_newer_directory_and_leaves_it_alone(
    work, started, capsys, directory
):
    (work / directory / "FORMAT").write_text(f"{NEWER}\n")
    for file in (work / directory).glob("*.yaml"):
        file.write_text(file.read_text() + "key_of_the_future: 1\n")
    before = contents(work)
    for line in COMMANDS[directory]:
        assert run_cli(line) != 0, line
        error = capsys.readouterr().err
        assert f"{directory}: has format {NEWER}" in error, line
        assert "key_of_the_future" not in error, line
        assert contents(work) == before, line


def test_a_newer_checkpoint_is_neither_read_nor_deleted(work, capsys):
    run = RunDir(work / "runs" / "sft")
    (run.checkpoint(2) / WHOLE).write_text(json.dumps({"format": NEWER}))
    with pytest.raises(FormatError, match=f"step-000002: has format {NEWER}"):
        run.drop_old_checkpoints(keep=1)
    assert len(run.checkpoints()) == 2
    assert run_cli(f"convert hf {run.checkpoint(2)} converted --model models/domain") == 2
    assert f"step-000002: has format {NEWER}" in capsys.readouterr().err


def test_every_new_directory_records_the_format(work, monkeypatch):
    monkeypatch.setattr("megadistill.launch.workflow.shards.Worker.work", lambda *_: None)
    shutil.rmtree(work / "runs")
    shutil.rmtree(work / "prepared")
    run = RunDir(work / "runs" / "sft")
    run.create(load(RunConfig, "sft.yaml"))
    run.new_checkpoint(1)
    run.complete_checkpoint(1, {})
    Campaign.load("campaign.yaml").begin()
    Study.load("study.yaml").begin()
    for line in ("prepare prepare.yaml", "refine refine.yaml", "eval eval.yaml"):
        run_cli(line)
    directories = [
        "prepared",
        *(f"runs/{n}" for n in ("sft", "campaign", "study", "refine", "eval")),
    ]
    assert [read_format(work / name) for name in directories] == [CURRENT_FORMAT] * 6
    assert json.loads((run.checkpoint(1) / WHOLE).read_text())["format"] == CURRENT_FORMAT


@pytest.mark.parametrize("text", ["", "two", "-1"])
def test_a_corrupt_format_version_is_reported_and_not_overwritten(tmp_path, text):
    (tmp_path / "FORMAT").write_text(text)
    with pytest.raises(FormatError, match=f"{tmp_path}/FORMAT: damaged, found '{text}'"):
        migrate(tmp_path)
    assert (tmp_path / "FORMAT").read_text() == text
