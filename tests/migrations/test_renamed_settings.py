"""A renamed setting is an error in a user's config, but stored work and its hashes are kept."""

import json
from pathlib import Path

import pytest

from megadistill.config import KINDS, ConfigError, kind_of, load, read_tree
from megadistill.config.core_yaml import read_yaml
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.settings.formats import CURRENT_FORMAT
from megadistill.migrations.settings.renamed_settings import (
    RENAMES,
    as_hashed,
    respelled,
    respelled_override,
)
from tests.helpers.tiny import camopd_tree, vanilla_mopd

CONFIGS = Path(__file__).parents[2] / "configs"
RUN = "camopd/medical_lora.yaml"
CASES = [
    (RUN, "rollout.weight_sync=files", "rollout.publish=files"),
    (RUN, "student.lora.weight_sync=adapter", "student.lora.publish=adapter"),
    (RUN, "rollout.dispatch=round_robin", "rollout.dealing=turns"),
    (RUN, "rollout.carry={max_carries: 7}", "rollout.carry={most: 7}"),
    (RUN, "evaluate.gradients.every=3", "evaluate.probe.every=3"),
    (RUN, "checkpoint.on_export={command: eval}", "checkpoint.on_export={verb: eval}"),
    ("eval/embedded.yaml", "max_missing_fraction=0.5", "most_holes=0.5"),
    ("eval/embedded.yaml", "heldout_metrics.kl_general.prompts=3", "signals.kl_general.prompts=3"),
    (
        "eval/medical.yaml",
        "models.verifier.max_repeated_errors=2",
        "models.verifier.give_up_alike=2",
    ),
    ("studies/miniature.yaml", "results_dir=elsewhere", "figures=elsewhere"),
    ("campaign/embedded_table.yaml", "stages.more.command=report", "stages.more.verb=report"),
]


@pytest.mark.parametrize(("file", "new", "old"), CASES)
def test_an_earlier_name_is_an_error_that_gives_todays(file, new, old):
    file = CONFIGS / file
    kind = KINDS[kind_of(file)]
    assert load(kind, file, [respelled_override(old)]) == load(kind, file, [new])
    name = next(rename.new for rename in RENAMES if rename.new in new)
    with pytest.raises(ConfigError, match=f"now called {name}"):
        load(kind, file, [old])


@pytest.mark.parametrize(("new", "old"), [case[1:] for case in CASES])
def test_a_setting_is_hashed_under_its_earlier_name(tmp_path, new, old):
    (file := tmp_path / "empty.yaml").write_text("{}")
    assert as_hashed(read_tree(file, [new])) == read_tree(file, [old])


def test_names_that_users_choose_are_left_alone():
    tree = {
        "stages": {"verb": {"args": ["name={shard}", "a: [", "x=[", "--n=1"]}},
        "data": {"most": 1},
    }
    assert respelled(tree) == as_hashed(tree) == tree


def test_only_a_stage_itself_has_its_verb_renamed():
    own = {"kwargs": {"verb": "walk", "args": ["figures=2"]}}
    tree = {"stages": {"v1.config": {"verb": "eval", "config": own}}}
    assert respelled(tree) == {"stages": {"v1.config": {"command": "eval", "config": own}}}


@pytest.mark.parametrize(("name", "key"), [("campaign.yaml", "stages"), ("study.yaml", "before")])
def test_a_workflow_of_the_current_format_is_read_as_it_was_stored(tmp_path, name, key):
    stage = {"command": "eval", "config": {"kwargs": {"verb": "walk"}}, "args": ["figures=2"]}
    (tmp_path / "FORMAT").write_text(f"{CURRENT_FORMAT}\n")
    (tmp_path / name).write_text(json.dumps({key: {"one": stage}}))
    assert read_tree(tmp_path / name) == {key: {"one": stage}}


def test_a_campaign_of_0_7_keeps_the_hashes_of_stages_with_renamed_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(json.dumps(camopd_tree()))
    Path("eval.yaml").write_text("max_missing_fraction: 0.5")
    stages = {
        "run": {"verb": "train", "config": "run.yaml", "args": ["evaluate.probe.every=2"]},
        "eval": {"verb": "eval", "config": "eval.yaml", "args": ["signals={}"], "needs": ["run"]},
    }
    root = Path("runs/old")
    root.mkdir(parents=True)
    (root / "FORMAT").write_text("7\n")
    (root / "campaign.yaml").write_text(json.dumps({"name": "old", "stages": stages}))
    hashes = {"run": "4eb500b33ad1fafc", "eval": "17a145379e80ad0b"}  # Release 0.7 computed these.
    for _ in range(2):  # The first pass migrates the directory.
        campaign = Campaign.load(root)
        assert {name: plan.digest for name, plan in campaign.plans.items()} == hashes
        assert campaign.commands()["eval"][0][2:] == ["heldout_metrics={}"]
        campaign.begin()


@pytest.mark.parametrize("number", [7, CURRENT_FORMAT])
@pytest.mark.parametrize("name", ["campaign.yaml", "study.yaml"])
def test_a_stored_workflow_loses_separate_jobs_at_every_depth(tmp_path, name, number):
    def workflow(cluster):
        return {"cluster": cluster, "stages": {"one": {"config": {"cluster": cluster}}}}

    (tmp_path / "FORMAT").write_text(f"{number}\n")
    (tmp_path / name).write_text(json.dumps(workflow({"nodes": 2, "separate_jobs": False})))
    assert read_tree(tmp_path / name) == workflow({"nodes": 2})


REMOVED = {
    "flag": ("model --method all", "model --method raft"),
    "joined": ("model --method=all", "model --method=raft"),
    "setting": ("model method=all", 'model method="raft"'),
    "jobs": ("model cluster.separate_jobs=true", "model cluster={}"),
}
"""The arguments of a stage that runs `specialize`, as 0.7 stored them and as they are run."""


def test_a_campaign_of_0_7_keeps_the_hashes_of_stages_with_removed_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("own.yaml").write_text("cluster: {nodes: 1}")  # It had `separate_jobs: true` too.
    stages = {
        name: {"verb": "specialize", "args": old.split()} for name, (old, _) in REMOVED.items()
    }
    stages["file"] = {"verb": "specialize", "config": "own.yaml"}
    root = Path("runs/old")
    root.mkdir(parents=True)
    (root / "FORMAT").write_text("7\n")
    tree = {"name": "old", "cluster": {"separate_jobs": True}, "stages": stages}
    (root / "campaign.yaml").write_text(json.dumps(tree))
    # Release 0.7 computed these.
    hashes = {
        "flag": "9a7d6ef6a6fc75a7",
        "joined": "4b707eb3cdd3b849",
        "setting": "b2097b21e73813a2",
        "jobs": "29cedc03831bbe2a",
        "file": "07394b619f768dd6",
    }
    for _ in range(2):  # The first pass migrates the directory.
        campaign = Campaign.load(root)
        assert {name: plan.digest for name, plan in campaign.plans.items()} == hashes
        for name, (_, new) in REMOVED.items():
            assert campaign.commands()[name] == [["specialize", *new.split()]]
        campaign.begin()


def test_the_config_that_a_user_edited_in_a_pipeline_is_respelled_with_its_comments(tmp_path):
    for name in ("configs", "decisions"):
        (tmp_path / name).mkdir()
    (tmp_path / "config.yaml").write_text("base: org/model")
    (tmp_path / "FORMAT").write_text("7\n")
    (file := tmp_path / "configs/run.yaml").write_text("# Mine.\nrollout:\n  publish: files\n")
    record = tmp_path / "decisions/run-config.json"
    record.write_text('{"rollout": {"publish": "broadcast"}}')
    expected = {"rollout": {"weight_sync": "files"}}
    assert read_tree(file) == expected
    migrate(tmp_path)
    assert read_yaml(file.read_text()) == expected
    assert file.read_text().startswith("# Mine.")
    assert json.loads(record.read_text()) == {"rollout": {"weight_sync": "broadcast"}}


@pytest.mark.parametrize("share", [0.75, 1.0])
def test_the_two_branches_of_format_1_become_named_ones(share):
    general = {"pool": "general", "teacher": "general"}
    domain = {"pool": "medical", "teacher": "domain"}
    old = {"kind": "mopd", "general": general, "domain": domain, "general_share": share}
    assert respelled({"algorithm": old}) == {"algorithm": vanilla_mopd(share)}
