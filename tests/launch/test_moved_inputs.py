"""A run resumes after its models or data have moved, but not with other files."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from megadistill.commands.api.checks import check_run
from megadistill.common.utils import hashing
from megadistill.config import ConfigError, dump, parse
from megadistill.config.campaign import CampaignConfig
from megadistill.config.schema import ModelConfig
from megadistill.launch import run_inputs
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from tests.helpers.tiny import camopd_tree, make_config
from tests.launch.test_rundir import write_checkpoint


def write_files(directory, **files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name.replace("_dot_", ".")).write_text(text)


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    """Two models, one without a tokenizer, an adapter and a data file, in `old`."""
    monkeypatch.chdir(tmp_path)
    old = Path("old")
    for name in ("base", "expert", "bare"):
        write_files(old / name, model_dot_safetensors=name, config_dot_json="{}")
    for name in ("base", "expert"):
        write_files(old / name, tokenizer_dot_json="{}", chat_template_dot_jinja="template")
    settings = json.dumps({"base_model_name_or_path": "./old/base", "lora_alpha": 8})
    write_files(
        old / "lora", adapter_model_dot_safetensors="lora", adapter_config_dot_json=settings
    )
    write_files(old, rows_dot_jsonl='{"prompt": "a"}\n')


def config_in(root, teacher="{}/expert", **changes):
    teachers = {"general": {"path": teacher.format(root, root)}, "domain": {"path": f"{root}/base"}}
    tree = camopd_tree(student=teachers["domain"], teachers=teachers, **changes)
    tree["data"]["pools"]["general"]["sources"] = [{"kind": "file", "path": f"{root}/rows.jsonl"}]
    return make_config(tree)


def begun(config, *, has_record=True):
    run = RunDir.of(config)
    run.create(config)
    if has_record:
        run.record_inputs(config)
    run.metrics_file.touch()
    return run


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("{}/expert", "{}/expert"),
        ("{}/bare::{}/base", "{}/bare::{}/base"),
        ("{}/lora", "{}/lora::{}/base"),
    ],
)
def test_the_same_files_are_accepted_at_new_paths(before, after):
    run = begun(config_in("./old", before))
    run.write_progress({"step": 4, "steps": 4, "done": True})
    Path("old").rename("new")
    write_files(Path("new/base"), README_dot_md="notes", training_args_dot_bin="arguments")
    moved = config_in("./new", after)
    assert run.has_done(moved)
    run.create(moved)
    assert run.load_config().teachers == moved.teachers
    assert run.with_first_paths(moved) == config_in("./old", before)


@pytest.mark.parametrize("has_record", [True, False])
def test_relative_paths_may_become_absolute(has_record, tmp_path):
    run = begun(config_in("./old"), has_record=has_record)
    run.create(config_in(tmp_path / "old", runs_dir=str(tmp_path / "runs")))
    assert run.load_config().student.path == str(tmp_path / "old" / "base")


def test_a_hub_name_may_become_a_local_copy(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    repository = tmp_path / "hub" / "models--org--expert"
    shutil.copytree("old/expert", repository / "snapshots" / ("a" * 40))
    write_files(repository / "refs", main="a" * 40)
    run = begun(config_in("./old", "org/expert"))
    shutil.rmtree(repository)
    run.create(config_in("./old"))
    assert run.load_config().teachers["general"].path == "./old/expert"


@pytest.mark.parametrize(
    ("teacher", "file", "key"),
    [
        ("{}/expert", "expert/model.safetensors", "teachers.general"),
        ("{}/expert", "expert/config.json", "teachers.general"),
        ("{}/expert", "base/chat_template.jinja", "student"),
        ("{}/bare::{}/expert", "expert/tokenizer.json", "teachers.general"),
        ("{}/lora::{}/expert", "expert/model.safetensors", "teachers.general"),
        ("{}/lora::{}/base", "lora/adapter_config.json", "teachers.general"),
        ("{}/expert", "rows.jsonl", r"data.pools.general.sources\[0\]"),
    ],
)
def test_other_files_at_a_new_path_are_rejected(teacher, file, key):
    run = begun(config_in("./old", teacher))
    run.write_progress({"step": 4, "steps": 4, "done": True})
    Path("old").rename("new")
    Path("new", file).write_text('{"lora_alpha": 16}\n')
    assert not run.has_done(config_in("./new", teacher))
    with pytest.raises(ValueError, match=rf"{key}\.path: \./old\S* -> \./new\S*, which has other"):
        run.create(config_in("./new", teacher))


def test_a_run_that_has_begun_asks_for_the_new_path_of_its_inputs():
    run = begun(config_in("./old"))
    Path("old").rename("new")
    with pytest.raises(ConfigError) as missing:
        check_run(run.path)
    for key in ("student", "teachers.general", "data.pools.general.sources.0"):
        assert f"{key}.path=PATH" in str(missing.value)
    with pytest.raises(ValueError, match=r"original model.*student\.path=PATH") as replaced:
        run.create(
            config_in("./new").model_copy(update={"student": ModelConfig(path="./new/expert")})
        )
    assert "delete" not in str(replaced.value)
    run.metrics_file.unlink()
    with pytest.raises(ConfigError) as new:
        check_run(run.path)
    assert "=PATH" not in str(new.value)


def test_an_older_run_leaves_the_comparison_to_its_checkpoint():
    run = begun(config_in("./old"), has_record=False)
    Path("old").rename("new")
    with pytest.raises(ValueError, match="cannot be compared"):
        run.create(config_in("./new"))
    write_checkpoint(run, 2)
    run.create(config_in("./new", "{}/base"))  # The trainer rejects this teacher.
    run.create(config_in("./new"))
    run.write_progress({"step": 4, "steps": 4, "done": True})
    assert not run.has_done(config_in("./new", "{}/base"))


def test_a_small_tensor_of_a_large_file_changes_the_hash(monkeypatch):
    for module in (hashing, run_inputs):
        monkeypatch.setattr(module, "WHOLE_BYTES", 1000)
    monkeypatch.setattr(hashing, "BLOCK_BYTES", 1)
    hashes = set()
    for norm in (1, 2):
        tensors = {"a": np.zeros(10_100), "b": np.full(2, norm, float), "c": np.zeros(30_000)}
        save_file(tensors, "old/base/model.safetensors")
        hashes.add(run_inputs.content_of(ModelConfig(path="./old/base")))
    assert len(hashes - {None}) == 2


def test_a_campaign_keeps_a_training_stage_whose_models_have_moved():
    stages = {"train": {"command": "train", "config": "run.yaml"}}
    campaign = parse(CampaignConfig, {"name": "campaign", "stages": stages})

    def digest(root):
        Path("run.yaml").write_text(dump(config_in(root)))
        return Campaign.of(campaign).plans["train"].digest

    before = digest("./old")
    begun(config_in("./old"))
    Path("old").rename("new")
    assert digest("./new") == before
    Path("new/expert/model.safetensors").write_text("others")
    assert digest("./new") != before
