"""An evaluation holds out no rows on which one of its systems was trained."""

import json

import pytest

from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.evaluate.benchmarks import read_items
from megadistill.evaluate.splits import with_begun_split
from megadistill.launch.rundir import RunDir
from tests.helpers.tiny import make_config, sft_tree


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def pools(path="./rows.jsonl", **settings):
    return {"p": {"sources": [{"kind": "file", "path": path}], **settings}}


def export(name, **data):
    tree = sft_tree() | {"data": {"pools": pools(), **data}, "name": name, "runs_dir": "./runs"}
    config = make_config(tree | {"algorithm": {"kind": "sft", "pool": "p"}})
    RunDir.of(config).create(config)
    return {name: {"kind": "serve", "path": f"./runs/{name}/export"}}


def split_for(systems, **data):
    tree = {
        "name": "eval",
        "runs_dir": "./runs",
        "systems": systems,
        "benchmarks": {},
        "heldout_metrics": {"nll": {"kind": "nll", "pool": "p"}},
        "data": {"pools": pools(), **data},
    }
    chosen = with_begun_split(parse(EvaluateConfig, tree)).data
    return chosen.split, chosen.heldout_fraction


def test_unset_settings_follow_the_run():
    assert split_for(export("a", split="id", heldout_fraction=0.02)) == ("id", 0.02)
    assert split_for(export("b", heldout_fraction=0.3)) == ("content", 0.1)


@pytest.mark.parametrize(
    ("trained", "evaluated", "message"),
    [
        ({"split": "id"}, {"split": "content"}, r"systems\.a .*data\.split=id"),
        ({"heldout_fraction": 0.02}, {"heldout_fraction": 0.1}, r"data\.heldout_fraction=0\.02"),
        ({"heldout_fraction": 0}, {}, "no rows held out"),
    ],
)
def test_a_split_that_includes_trained_rows_is_rejected(trained, evaluated, message):
    with pytest.raises(ConfigError, match=message):
        split_for(export("a", **trained), **evaluated)


def test_runs_with_different_splits_of_one_file_cannot_be_compared():
    with pytest.raises(ConfigError, match=r"systems\.a .*separately"):
        split_for(export("a", split="id") | export("b"))


def test_a_run_on_other_rows_restricts_nothing():
    other = export("a", split="id", heldout_fraction=0, pools=pools("./other.jsonl"))
    assert split_for(other | export("b")) == ("content", 0.1)


def test_a_benchmark_reads_only_the_test_file_of_a_folder(tmp_path):
    for split in ("train", "test"):
        row = {"id": split, "question": f"Is this {split}?", "answer": "yes"}
        (tmp_path / f"{split}.jsonl").write_text(json.dumps(row) + "\n")
    assert [item.id for item in read_items("exact_match", str(tmp_path))] == ["test"]
