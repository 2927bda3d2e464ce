"""Work of format 8 keeps its rules for rows and its defaults, and so does the work that it starts."""

import json
from pathlib import Path

import pytest

from megadistill.config import CampaignConfig, RunConfig, dump, load, parse
from megadistill.config.data import FileSource
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.stored_split import SHARD_OUTPUT
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.files import migration
from megadistill.migrations.files.stored_reading import data_as_begun, is_lenient, source_as_begun
from megadistill.migrations.settings.kept_defaults import KEPT_DEFAULTS, KeptDefaults, kept_defaults
from megadistill.recipes.diagnose import running
from tests.helpers.tiny import camopd_tree, sft_tree

CONFIGS = Path(__file__).parents[2] / "configs"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_of_format_8(tree, *, step=1):
    config = parse(RunConfig, tree)
    run = RunDir.of(config)
    run.create(config)
    if step:
        run.write_progress({"step": step})
        run.metrics_file.touch()
    (run.path / "FORMAT").write_text("8\n")
    return run


def with_thinking(value, **settings):
    tree = sft_tree(**settings)
    return tree | {"data": tree["data"] | {"keep_thinking": value}}


@pytest.mark.parametrize(("given", "stored"), [(None, None), (False, None), (True, True)])
def test_a_run_resumes_with_the_thinking_that_it_began_with(given, stored):
    run = run_of_format_8(with_thinking(stored))
    text = run.config_file.read_text()
    for _ in range(2):  # The first pass migrates the run.
        run.create(parse(RunConfig, with_thinking(given)))
        assert run.config_file.read_text() == text
        data = data_as_begun(run.load_config().data, run.path)
        assert data.keeps_thinking == bool(given)
        assert data.is_lenient
    assert kept_defaults(run.path) == KeptDefaults(is_lenient=True)
    with pytest.raises(ValueError, match=r"data\.keep_thinking"):
        run.create(parse(RunConfig, with_thinking(not given)))


def test_a_run_that_has_logged_nothing_gets_todays_rules():
    run = run_of_format_8(sft_tree(), step=0)
    run.create(run.load_config())
    run.metrics_file.touch()
    assert data_as_begun(run.load_config().data, run.path).keeps_thinking


def test_a_new_run_cannot_stop_keeping_thoughts_once_it_has_begun():
    config = parse(RunConfig, sft_tree())
    run = RunDir.of(config)
    run.create(config)
    run.metrics_file.touch()
    with pytest.raises(ValueError, match=r"data\.keep_thinking"):
        run.create(parse(RunConfig, with_thinking(False)))


def test_the_defaults_that_0_8_recorded_are_kept_too():
    run = run_of_format_8(sft_tree())
    (run.path / KEPT_DEFAULTS).write_text('{"all_splits": true}')
    for _ in range(2):
        assert kept_defaults(run.path) == KeptDefaults(all_splits=True, is_lenient=True)
        migration.migrate(run.path)


@pytest.mark.parametrize(("setting", "kept"), [("auto", "files"), ("broadcast", "broadcast")])
def test_colocated_engines_keep_getting_their_weights_through_files(setting, kept):
    tree = camopd_tree(device="cuda", cluster={"gpus_per_node": 1})
    tree["rollout"] |= {"placement": "colocated", "weight_sync": setting}
    run = run_of_format_8(tree)
    assert run.load_config().rollout.weight_sync == setting
    run.create(parse(RunConfig, tree))
    assert run.load_config().rollout.weight_sync == kept


def test_a_stage_that_has_not_begun_has_its_campaigns_rules_and_hash():
    def plan(value):
        Path("run.yaml").write_text(json.dumps(with_thinking(value)))
        stages = {"run": {"command": "train", "config": "run.yaml"}}
        return Campaign.of(parse(CampaignConfig, {"name": "old", "stages": stages}))

    released = plan(None)
    digest = released.plans["run"].digest
    assert plan(False).plans["run"].digest != digest
    released.begin()
    (released.root / "FORMAT").write_text("8\n")
    for value in (False, None, False):
        campaign = plan(value)
        stage = campaign.stages["run"]
        assert stage.digest == digest
        campaign.begin()
        stage.begin()
        assert not data_as_begun(stage.run.load_config().data, stage.run.path).keeps_thinking


@pytest.mark.parametrize("is_inside", [False, True])
def test_the_work_that_older_work_starts_stays_lenient_when_it_is_resumed_alone(
    is_inside, monkeypatch
):
    owner = run_of_format_8(sft_tree()).path
    root = (owner if is_inside else Path.cwd()) / "evaluations" / "new"
    with monkeypatch.context() as patch:
        if not is_inside:
            assert not is_lenient(root)
            patch.setenv(SHARD_OUTPUT, str(owner / "evaluations/s/shards/k/output"))
        root.mkdir(parents=True)
        migration.migrate(root)
        (root / "config.yaml").write_text("name: new")
    source = source_as_begun(FileSource(path="rows.jsonl", row={"format": "pairs"}), root)
    assert source.is_lenient
    assert source.row.is_lenient
    assert not source.all_splits


@pytest.mark.parametrize("is_prepared", [False, True])
def test_a_users_own_config_file_does_not_make_its_folder_older_work(is_prepared):
    Path("config.yaml").write_text("name: mine")
    if is_prepared:  # `prepare` records the format in its output folder.
        Path("FORMAT").write_text("8\n")
    assert not is_lenient(Path.cwd())
    assert not is_lenient(Path("runs/new"))


def test_the_shipped_config_that_kept_thoughts_in_0_8_resumes_its_run():
    file = CONFIGS / "camopd" / "medical_anchored.yaml"
    run = run_of_format_8(load(RunConfig, file, ["data.keep_thinking=true"]).model_dump())
    run.create(load(RunConfig, file))
    assert data_as_begun(run.load_config().data, run.path).keeps_thinking


def test_a_diagnosis_reads_its_rows_as_it_began(monkeypatch):
    class ReadError(Exception):
        pass

    def read_domain(config):
        raise ReadError(config.domain.source.is_lenient)

    domain = {"source": {"kind": "file", "path": "rows.jsonl"}}
    tree = {"model": "tuned", "base": "base", "output": str(Path.cwd()), "domain": domain}
    config = parse(DiagnosisConfig, tree)
    Path("stages").mkdir()
    Path("config.yaml").write_text(dump(config))
    monkeypatch.setattr(running, "model_problems", lambda *_, **__: [])
    for number, expected in ((8, "True"), (9, "False")):
        Path("FORMAT").write_text(f"{number}\n")
        with pytest.raises(ReadError, match=expected):
            running.run_diagnosis(config, read_domain=read_domain)
