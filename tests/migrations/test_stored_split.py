"""Work that a release began keeps its held-out split, and new work is split by content."""

import json
import shutil
from pathlib import Path

import pytest

from megadistill.config import EvaluateConfig, RunConfig, load
from megadistill.config.stored_split import SHARD_OUTPUT
from megadistill.evaluate.splits import with_begun_split
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.directories.saved_results import open_study
from megadistill.migrations.files.id_split import sides_by_id
from megadistill.migrations.files.migration import mark_manifest
from megadistill.trainer.startup import check_data
from tests.helpers.tiny import make_config, sft_tree
from tests.migrations import old_rows
from tests.migrations.support import snapshot

only_0_2 = pytest.mark.parametrize("version", ["0.2"])


@pytest.fixture(params=["0.1", "0.2"])
def version(request):
    """A release that held out records by their IDs."""
    return request.param


def new_run_split(name):
    config = load(RunConfig, "sft.yaml", [f"name={name}"])
    run = RunDir.of(config)
    run.create(config)
    return run.load_config().data.split


def eval_split(*overrides):
    return with_begun_split(load(EvaluateConfig, "eval.yaml", overrides)).data.split


def test_a_stored_run_keeps_its_split_and_a_new_one_stores_content(work):
    run = RunDir(work / "runs" / "sft")
    for overrides in ([], ["checkpoint.every=1"], [], ["data.split=id"]):
        run.create(load(RunConfig, "sft.yaml", overrides))
        assert load(RunConfig, run.config_file).data.split == "id"
    with pytest.raises(ValueError, match=r"data\.split: id -> content"):
        run.create(load(RunConfig, "sft.yaml", ["data.split=content"]))
    assert [new_run_split("new"), new_run_split("new")] == ["content", "content"]


@pytest.mark.parametrize("version", ["0.3", "0.4", "0.5", "0.6"])
def test_work_since_0_3_keeps_its_split_by_content(work):
    assert new_run_split("sft") == eval_split() == "content"
    shutil.rmtree(work / "runs" / "sft")
    Campaign.load("campaign.yaml").begin()
    assert Campaign.load("campaign.yaml").stages["train"].config.data.split == "content"


def test_a_stage_that_has_not_started_gets_the_split_of_its_campaign(work, monkeypatch):
    shutil.rmtree(work / "runs" / "sft")
    for _ in range(2):  # The first call records the new format.
        Campaign.load("campaign.yaml").begin()
        assert Campaign.load("campaign.yaml").stages["train"].config.data.split == "id"
    Campaign.load("campaign.yaml", ["name=new"]).begin()
    assert (
        Campaign.load("campaign.yaml", ["name=new"]).stages["train"].config.data.split == "content"
    )
    for name, split in (("campaign", "id"), ("new", "content")):
        monkeypatch.setenv(SHARD_OUTPUT, str(work / f"runs/{name}/stages/s/shards/k/output"))
        assert new_run_split(f"in-{name}") == eval_split("name=later") == split


def test_stating_the_old_split_does_not_rerun_a_stage(work):
    before = Campaign.load("campaign.yaml").plans["more"].digest
    text = Path("sft.yaml").read_text()
    assert "\ndata:\n" in text
    Path("sft.yaml").write_text(text.replace("\ndata:\n", "\ndata:\n  split: id\n"))
    assert Campaign.load("campaign.yaml").plans["more"].digest == before


@only_0_2
def test_further_seeds_of_a_study_get_its_split(work):
    def splits(*overrides):
        study = open_study("study.yaml", ["seeds=[0, 1]", *overrides])
        return study.runs[1].config.data.split

    assert splits() == "id"
    assert splits("name=new") == "content"
    assert splits("name=new", "results_dir=./runs/study/runs") == "id"


def test_the_work_on_an_export_gets_the_split_of_its_run(work, monkeypatch):
    new_run_split("new")
    for name, split in (("sft", "id"), ("new", "content")):
        output = work / f"runs/{name}/evaluations/step-000002/shards/k/output"
        monkeypatch.setenv(SHARD_OUTPUT, str(output))
        assert eval_split("name=later") == split


def test_a_new_evaluation_of_an_old_export_gets_the_split_of_its_run(work):
    system = "systems.local.path=./runs/sft/export"
    assert eval_split(system) == eval_split(system, "name=new") == "id"


@pytest.fixture
def resume(tmp_path, monkeypatch, kind):
    """A function that starts a run whose manifest version 0.2 wrote, and returns its pool."""
    monkeypatch.chdir(tmp_path)
    old_rows.write_rows(kind)
    tree = sft_tree(data=old_rows.DATA | {"split": "id"})
    config = make_config(tree | {"algorithm": {"kind": "sft", "pool": "p"}})
    run = RunDir(tmp_path / "run")
    run.make_directories()
    run.data_file.write_text(json.dumps(snapshot("0.2", "old_rows")[kind]["manifest"]))
    mark_manifest(run.path)

    def start():
        pool, marks = old_rows.read_rows(config.data, sides_by_id=sides_by_id)
        check_data(run, config, marks, writes=True)
        return pool

    return start


@pytest.mark.parametrize("kind", old_rows.ROWS)
def test_a_run_resumes_with_the_corrected_reading_and_the_same_split(resume, kind, caplog):
    expected = set(snapshot("0.2", "old_rows")[kind]["heldout"].split())
    for _ in range(2):
        pool = resume()
        assert pool.heldout
        assert {prompt.id.partition("::")[0] for prompt in pool.heldout} <= expected
        assert expected.isdisjoint(prompt.id.partition("::")[0] for prompt in pool.train)
    assert caplog.text.count("the same records") == (kind != "plain")


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [("system", "s9", "s8"), ("reasoning", "hm", "mh"), ("weights", '"weight": 1', '"weight": 2')],
)
@pytest.mark.parametrize("was_resumed", [False, True])
def test_a_change_to_fields_that_the_old_release_ignored_is_still_rejected(
    resume, old, new, was_resumed
):
    if was_resumed:
        resume()
    file = Path("rows.jsonl")
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(ValueError, match=r"data\.pools\.p: "):
        resume()
