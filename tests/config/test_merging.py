"""One rule for merging, in files and on the command line, and what becomes of older work."""

import json
from pathlib import Path

import pytest

from megadistill.compat.formats import CURRENT_FORMAT, SHARD_OUTPUT, read_format
from megadistill.config import CampaignConfig, ConfigError, RunConfig, load, parse, read_tree
from megadistill.config.cluster import ClusterConfig
from megadistill.config.loading import apply_overrides
from megadistill.config.notices import warn_once
from megadistill.config.stored_overrides import older_work
from megadistill.launch.workflow.campaign import Campaign, inherit
from megadistill.pipelines.inputs.request import ClusterOptions, PipelineRequest, placed
from megadistill.rundir import RunDir
from tests.tiny import sft_tree

SCHEDULE = {"lr": 1e-5, "warmup_steps": 2, "decay": "cosine"}
FASTER = "optimizer={lr: 2e-5}"
SOURCES = [{"kind": "file", "path": "a", "limit": 3}, {"kind": "file", "path": "b"}]


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    warn_once.cache_clear()
    monkeypatch.chdir(tmp_path)


def write(name, tree):
    Path(name).write_text(json.dumps(tree))
    return name


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"a": 1, "b": 2}, {"a": 3}, {"a": 3, "b": 2}),
        ({"a": {"x": 1, "y": 2}}, {"a": {"x": None}}, {"a": {"x": None, "y": 2}}),
        ({"kind": "k", "a": 1}, {"kind": "k", "b": 2}, {"kind": "k", "a": 1, "b": 2}),
        ({"kind": "k", "a": 1}, {"kind": "other"}, {"kind": "other"}),
        ({"a": 1, "b": 2}, {"_replace_": True, "a": 3}, {"a": 3}),
        ({"a": 1, "b": 2}, {"_replace_": False, "a": 3}, {"a": 3, "b": 2}),
        ({"a": {"x": 1}, "b": 2}, {"a": {"_replace_": True}}, {"a": {}, "b": 2}),
        (None, {"_replace_": True, "a": 3}, {"a": 3}),
        ([1, 2], [3], [3]),
        ([{"a": 1, "b": 2}, 4], {"0": {"a": 3}}, [{"a": 3, "b": 2}, 4]),
    ],
)
def test_includes_files_and_overrides_merge_alike(old, new, expected):
    base = write("base.yaml", {"s": old})
    top = write("top.yaml", {"s": new})
    trees = [
        read_tree(write("both.yaml", {"include": base, "s": new})),
        read_tree(write("listed.yaml", {"include": [base, top]})),
        read_tree(base, [top]),
        read_tree(base, [write("outer.yaml", {"include": top})]),
        read_tree(base, [f"s={json.dumps(new)}"]),
        read_tree(base, {"s": new}),
    ]
    assert trees == [{"s": expected}] * len(trees)


def test_a_mapping_override_keeps_the_schedule_and_says_so_once(caplog):
    file = write("run.yaml", sft_tree(optimizer=SCHEDULE))
    for _ in range(2):
        optimizer = load(RunConfig, file, [FASTER]).optimizer
    assert (optimizer.lr, optimizer.warmup_steps, optimizer.decay) == (2e-5, 2, "cosine")
    (message,) = caplog.messages
    assert "optimizer.warmup_steps, optimizer.decay" in message


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("s={}", {}),
        ("s={a: 2}", {"a": 2}),
        ("s.b=2", {"a": 1, "b": 2}),
        ("s={_replace_: true, b: 2}", {"b": 2}),
        ("s={_replace_: false, b: 2}", {"a": 1, "b": 2}),
    ],
)
def test_an_override_whose_meaning_is_not_in_doubt_gets_no_warning(override, expected, caplog):
    assert apply_overrides({"s": {"a": 1}}, [override]) == {"s": expected}
    assert not caplog.messages


def test_a_dotted_key_opens_a_section_that_is_null():
    assert apply_overrides({"s": None}, ["s.a.b=1"]) == {"s": {"a": {"b": 1}}}


@pytest.mark.parametrize(
    "override", ["s.0.path=c", "s[0].path=c", "s.-2.path=c", "s.0={path: c}", "s={0: {path: c}}"]
)
def test_an_index_changes_one_item_of_a_list(override):
    expected = [{"kind": "file", "path": "c", "limit": 3}, {"kind": "file", "path": "b"}]
    assert apply_overrides({"s": SOURCES}, [override]) == {"s": expected}


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("s.2.path=c", "s: found '2'.* 0 to 1"),
        ("s.path=c", "s: found 'path'.* 0 to 1"),
        ("s={5: {path: c}}", "s: found 5.* 0 to 1"),
        ("s.0={_replace_: yes}", r"s\.0\._replace_: found 'yes'"),
    ],
)
def test_a_wrong_index_or_marker_is_named(override, message):
    with pytest.raises(ConfigError, match=message):
        apply_overrides({"s": SOURCES}, [override])


def test_a_campaigns_environment_reaches_a_stage_that_has_its_own(caplog):
    site = ClusterConfig(environment={"NCCL_IB_HCA": "mlx5", "A": "site"})
    merged = inherit(ClusterConfig(environment={"A": "own"}), site)
    assert merged.environment == {"NCCL_IB_HCA": "mlx5", "A": "own"}
    assert "cluster.environment" in caplog.text


@pytest.mark.parametrize(
    ("marker", "expected"), [({}, {"A": "1", "B": "2"}), ({"_replace_": True}, {"B": "2"})]
)
def test_a_recipes_cluster_profile_is_merged_like_any_file(marker, expected):
    profile = write("site.yaml", {"cluster": {"environment": {"B": "2"} | marker}})
    request = PipelineRequest(target="model", placement=ClusterOptions(profile=profile))
    tree = placed({"cluster": {"environment": {"A": "1"}, "gpus_per_node": 8}}, request)
    assert tree["cluster"] == {"environment": expected, "gpus_per_node": 8}


def test_a_run_that_a_release_began_resumes_with_the_same_command(caplog):
    file = write("run.yaml", sft_tree(optimizer=SCHEDULE))
    begun = parse(RunConfig, sft_tree(optimizer={"lr": 2e-5}))
    run = RunDir.of(begun)
    run.create(begun)
    run.metrics_file.touch()
    assert load(RunConfig, file, [FASTER]).optimizer.warmup_steps == 2

    (run.path / "FORMAT").write_text("6\n")
    for _ in range(2):  # The first resume raises the format.
        config = load(RunConfig, file, [FASTER])
        assert config == begun
        run.create(config)
        assert read_format(run.path) == CURRENT_FORMAT
    assert "runs/tiny" in caplog.text


def test_all_stages_of_a_campaign_that_a_release_began_keep_their_meaning(monkeypatch, caplog):
    file = write("run.yaml", sft_tree(optimizer=SCHEDULE))

    def campaign(override):
        stages = {"train": {"command": "train", "config": file, "args": [override]}}
        return Campaign.of(parse(CampaignConfig, {"name": "old", "stages": stages}))

    released = campaign("optimizer={_replace_: true, lr: 2e-5}")
    released.begin()
    digest = released.plans["train"].digest
    assert campaign(FASTER).plans["train"].digest != digest

    (released.root / "FORMAT").write_text("6\n")
    campaign(FASTER).begin()
    assert campaign(FASTER).plans["train"].digest == digest
    caplog.clear()
    campaign(f"optimizer={json.dumps(SCHEDULE)}").plans["train"].open_run()
    assert not caplog.messages  # This override drops nothing.
    # A queued shard has only its command line and its own directory.
    monkeypatch.setenv(SHARD_OUTPUT, str(released.root / "stages/sweep/shards/key/output"))
    assert read_tree(file, [FASTER])["optimizer"] == {"lr": 2e-5}


def test_a_study_config_in_the_working_directory_is_not_older_work():
    write("study.yaml", {})
    file = write("run.yaml", sft_tree(optimizer=SCHEDULE))
    assert load(RunConfig, file, [FASTER]).optimizer.warmup_steps == 2


@pytest.mark.parametrize("study_format", [6, CURRENT_FORMAT])
def test_a_study_decides_for_its_runs_which_have_no_format_if_they_were_restored(study_format):
    for name in ("study/runs/one", "study/stages"):
        Path(name).mkdir(parents=True)
    for name in ("study/study.yaml", "study/runs/one/config.yaml"):
        write(name, {})
    write("study/FORMAT", study_format)
    for name in ("one", "not-begun"):
        directory = older_work({"runs_dir": "study/runs", "name": name})
        assert directory == (Path("study") if study_format == 6 else None)
