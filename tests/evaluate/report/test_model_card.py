"""A run's model card names the data that it was trained on."""

import json

import pytest

from megadistill.data.manifest import FILE
from megadistill.evaluate.report.model_card import origin_of
from megadistill.launch.rundir import RunDir
from tests.helpers.tiny import camopd_tree, make_config


@pytest.mark.parametrize(
    ("all_splits", "expected"), [(False, ["train.jsonl"]), (True, ["train.jsonl", "test.jsonl"])]
)
def test_a_test_file_is_listed_only_if_it_was_read(tmp_path, all_splits, expected):
    files = [tmp_path / "qa" / name for name in ("train.jsonl", "test.jsonl")]
    files[0].parent.mkdir()
    for file in files:
        file.write_text('{"prompt": "Why?"}\n')
    pool = {"sources": [{"kind": "file", "path": str(tmp_path / "qa"), "all_splits": all_splits}]}
    data = {"pools": {"general": pool, "medical": pool}}
    config = make_config(camopd_tree(runs_dir=str(tmp_path / "runs"), data=data))
    run = RunDir.of(config)
    run.create(config)
    run.data_file.write_text(json.dumps({f"general{FILE}{file}": file.name for file in files}))
    assert [name for _, name in origin_of(run, config).tables["Data"][1:]] == expected


@pytest.mark.parametrize(("fixed", "is_on_policy"), [({"generate": {}}, False), (None, True)])
def test_a_run_that_samples_only_its_teacher_is_not_called_on_policy(tmp_path, fixed, is_on_policy):
    branches = {"general": {"pool": "general", "teacher": "general", "fixed": fixed}}
    algorithm = {"kind": "mopd", "branches": branches, "loss": {"kind": "forward_kl"}}
    config = make_config(camopd_tree(runs_dir=str(tmp_path), algorithm=algorithm))
    run = RunDir.of(config)
    run.create(config)
    run.data_file.write_text("{}")
    assert ("on-policy" in origin_of(run, config).method) == is_on_policy
