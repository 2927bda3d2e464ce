"""A migration stores what reading an older directory gives, and survives being interrupted."""

import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from megadistill.config import KINDS, CampaignConfig, RunConfig, kind_of, load, parse, read_tree
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.files import migration
from megadistill.migrations.settings.formats import CURRENT_FORMAT, STORED_CONFIGS, read_format
from megadistill.migrations.settings.kept_defaults import MARKERS, KeptDefaults, kept_defaults
from tests.helpers.tiny import camopd_tree, raft_tree, sft_tree
from tests.migrations.support import contents

FASTER = "optimizer={lr: 2e-5}"
KEPT_GRAPH = "algorithm.selection=kept_graph"


def as_read(root):
    files = [root / name for name in STORED_CONFIGS if (root / name).exists()]
    return kept_defaults(root), [load(KINDS[kind_of(file)], file) for file in files]


def test_a_directory_reads_the_same_before_and_after_its_migration(work):
    roots = sorted(
        {file.parent for name in STORED_CONFIGS for file in work.glob(f"runs/**/{name}")}
    )
    assert len(roots) >= 6
    stored = contents(work / "runs")
    expected = list(map(as_read, roots))
    assert contents(work / "runs") == stored
    for root in roots:
        migration.migrate(root)
    assert list(map(as_read, roots)) == expected
    assert {read_format(root) for root in roots} == {CURRENT_FORMAT}


@pytest.mark.parametrize("version", ["0.2"])
@pytest.mark.parametrize("name", ["sft", "campaign", "eval"])
def test_an_interrupted_migration_is_completed_by_the_next(work, name, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    def files(root):
        return {file.relative_to(root): content for file, content in contents(root).items()}

    source = work / "runs" / name
    expected = as_read(source)
    whole = shutil.copytree(source, work / "whole")
    migration.migrate(whole)
    for count in range(1, len(migration.STEPS) + 1):
        root = shutil.copytree(source, work / f"after-{count}")
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(migration, "STEPS", (*migration.STEPS[:count], interrupt))
            migration.migrate(root)
        assert (read_format(root), as_read(root)) == (None, expected)
        migration.migrate(root)
        assert files(root) == files(whole)


@pytest.mark.parametrize("version", ["0.7"])
def test_the_marker_files_of_work_that_0_7_resumed_become_kept_defaults(work):
    root = work / "runs" / "campaign"
    expected = KeptDefaults(all_splits=True, skips_documents=True, is_lenient=True)
    assert kept_defaults(root) == expected
    for name in MARKERS:
        (root / name).touch()
    migration.migrate(root)
    kept = kept_defaults(root)
    assert (kept.split, kept.text_format, kept.merges_overrides) == ("id", "plain", False)
    assert not any((root / name).exists() for name in MARKERS)


@pytest.fixture
def campaign(tmp_path, monkeypatch):
    """A function that plans a campaign with these stages, all of which have the config of a run."""
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(json.dumps(sft_tree(optimizer={"warmup_steps": 2})))

    def plan(**lines):
        stages = {
            name: {"command": command, "args": args, "config": "run.yaml"}
            for name, (command, *args) in lines.items()
        }
        return Campaign.of(parse(CampaignConfig, {"name": "old", "stages": stages}))

    return plan


def identities(campaign):
    return {
        name: (stage.record.digest, stage.record.keys) for name, stage in campaign.stages.items()
    }


def test_a_mapping_still_replaces_its_section_in_a_campaign_of_0_6(campaign):
    lines = {"run": ["train", FASTER], "check": ["plan", FASTER]}
    released = campaign(**lines | {"run": ["train", "optimizer={_replace_: true, lr: 2e-5}"]})
    released.begin()
    expected = identities(released)
    assert identities(campaign(**lines)) != expected
    (released.root / "FORMAT").write_text("6\n")
    for _ in range(2):  # The first pass migrates the directory.
        for resumed in (campaign(**lines), Campaign.load(released.root)):
            assert identities(resumed) == expected
            ((_, file, *overrides),) = resumed.commands()["check"]
            assert read_tree(file, overrides)["optimizer"] == {"lr": 2e-5}
        campaign(**lines).begin()
    later = campaign(later=["train", FASTER, "name=later"]).stages["later"].config
    assert later.optimizer == parse(RunConfig, sft_tree(optimizer={"lr": 2e-5})).optimizer


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("prepare-model org/one", "download org/one"),
        ("report run --picture=a.png", "report run --plot=a.png"),
        ("eval a b --compare", "eval compare a b"),
        ("eval --output here seed=1 --confidence=0.9", "eval seed=1"),
        (
            "eval compare a --output here --most-holes 0",
            "eval compare a --output here --max-missing-fraction 0",
        ),
    ],
)
def test_a_respelled_command_keeps_its_shards_until_it_is_changed(campaign, old, new):
    released = campaign(work=old.split())
    released.begin()
    expected = identities(released)
    (released.root / "FORMAT").write_text("7\n")
    for line in (old, new, new, old):
        resumed = campaign(work=line.split())
        assert identities(resumed) == expected
        ((command, _, *arguments),) = resumed.commands()["work"]
        assert [command, *arguments] == new.split()
        resumed.begin()
    assert identities(campaign(work=[*new.split(), "more"])) != expected


@pytest.mark.parametrize(
    ("override", "balance", "digest"),  # Release 0.7 computed the digests.
    [
        ("seed=0", "ema", "d7a7298660ee75cc"),
        ("algorithm.balance=ema", "ema", "d7a7298660ee75cc"),
        ("algorithm.balance=fixed", "fixed", "0b88732b4e7f79db"),
    ],
)
def test_a_raft_run_of_0_7_keeps_its_defaults_and_its_hash(campaign, override, balance, digest):
    Path("run.yaml").write_text(json.dumps(raft_tree()))
    old = {"teacher_prompt_style": "chat", "balance": balance, "weight": 1.0}
    config = load(RunConfig, "run.yaml", {f"algorithm.{name}": old[name] for name in old})
    run = RunDir.of(config)
    run.create(config)
    run.write_progress({"step": 1})
    run.metrics_file.touch()
    (run.path / "FORMAT").write_text("7\n")
    for _ in range(2):  # The first pass migrates the run.
        stage = campaign(run=["train", override]).stages["run"]
        assert stage.digest == digest
        stage.begin()
        assert run.load_config().algorithm == config.algorithm


@pytest.mark.parametrize("override", [KEPT_GRAPH, "algorithm={selection: kept_graph}"])
def test_a_campaign_of_0_7_with_kept_graphs_loads_and_keeps_its_hash(campaign, override):
    Path("run.yaml").write_text(json.dumps(camopd_tree()))
    released = campaign(run=["train"])
    released.begin()
    released.stages["run"].begin()
    run = released.stages["run"].run
    run.config_file.write_text(json.dumps(read_tree(run.config_file, [KEPT_GRAPH])))
    stages = {"run": {"verb": "train", "config": "run.yaml", "args": [override]}}
    (released.root / "campaign.yaml").write_text(json.dumps({"name": "old", "stages": stages}))
    for root in (released.root, run.path):
        (root / "FORMAT").write_text("7\n")
    for _ in range(2):  # The first pass migrates both directories.
        for resumed in (Campaign.load(released.root), campaign(run=["train"])):
            stage = resumed.stages["run"]
            assert stage.config.algorithm.selection == "scored"
            assert stage.digest == "6e400d4dfa82be8a"  # Release 0.7 computed it.
        Campaign.load(released.root).begin()
        stage.begin()
    assert (
        campaign(run=["train", "algorithm.selection=rollout"]).plans["run"].digest != stage.digest
    )


def test_a_stored_run_with_kept_graphs_resumes_with_a_scoring_pass(tmp_path):
    config = parse(RunConfig, camopd_tree(runs_dir=str(tmp_path)))
    run = RunDir.of(config)
    run.create(config)
    tree = read_tree(run.config_file)
    tree["algorithm"]["selection"] = "kept_graph"
    run.config_file.write_text(json.dumps(tree))
    assert run.load_config().algorithm == config.algorithm
    run.create(config)
