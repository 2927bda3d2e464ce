"""One rule for merging, in files and on the command line."""

import json
from pathlib import Path

import pytest

from megadistill.config import ConfigError, RunConfig, load, read_tree
from megadistill.config.cluster import ClusterConfig
from megadistill.config.loading import apply_overrides
from megadistill.launch.workflow.campaign import inherit
from megadistill.recipes.pipeline.inputs.request import ClusterOptions, PipelineRequest, placed
from tests.helpers.tiny import sft_tree

SCHEDULE = {"lr": 1e-5, "warmup_steps": 2, "decay": "cosine"}
FASTER = "optimizer={lr: 2e-5}"
SOURCES = [{"kind": "file", "path": "a", "limit": 3}, {"kind": "file", "path": "b"}]


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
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


def test_a_mapping_override_keeps_the_schedule():
    file = write("run.yaml", sft_tree(optimizer=SCHEDULE))
    optimizer = load(RunConfig, file, [FASTER]).optimizer
    assert (optimizer.lr, optimizer.warmup_steps, optimizer.decay) == (2e-5, 2, "cosine")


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
def test_an_override_merges_unless_it_is_empty_or_asks_to_replace(override, expected):
    assert apply_overrides({"s": {"a": 1}}, [override]) == {"s": expected}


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


def test_a_campaigns_environment_reaches_a_stage_that_has_its_own():
    site = ClusterConfig(environment={"NCCL_IB_HCA": "mlx5", "A": "site"})
    merged = inherit(ClusterConfig(environment={"A": "own"}), site)
    assert merged.environment == {"NCCL_IB_HCA": "mlx5", "A": "own"}


@pytest.mark.parametrize(
    ("marker", "expected"), [({}, {"A": "1", "B": "2"}), ({"_replace_": True}, {"B": "2"})]
)
def test_a_recipes_cluster_profile_is_merged_like_any_file(marker, expected):
    profile = write("site.yaml", {"cluster": {"environment": {"B": "2"} | marker}})
    request = PipelineRequest(target="model", placement=ClusterOptions(profile=profile))
    tree = placed({"cluster": {"environment": {"A": "1"}, "gpus_per_node": 8}}, request)
    assert tree["cluster"] == {"environment": expected, "gpus_per_node": 8}
