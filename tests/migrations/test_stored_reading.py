"""Work that a release began keeps reading its rows as that release did."""

import json
from pathlib import Path

import pytest

from megadistill.commands.api.fitting import fit_config, with_inputs
from megadistill.config import EvaluateConfig, RefineConfig, RunConfig, load
from megadistill.config.data import DataConfig
from megadistill.config.stored_split import SHARD_OUTPUT
from megadistill.evaluate.inputs import heldout_file
from megadistill.inference.staging import begin
from megadistill.launch.rundir import RunDir
from megadistill.prepare.refine.pipeline import Pipeline
from megadistill.recipes.fit.work import Work
from megadistill.trainer.pools import read_pools
from tests.helpers.chat_templates import chat_tokenizer
from tests.migrations.support import unpack

FORMATTED = {"prompt": "[INST] Hive N? [/INST]", "completion": "Calm."}
CALLS = '[{"name": "weigh", "arguments": {"hive": N}}]'
old_and_new = pytest.mark.parametrize("overrides", [[], ["name=new"]])


@pytest.fixture
def version():
    return "0.4"


def write_rows(row):
    file = Path("hives.jsonl").absolute()
    file.write_text("".join(json.dumps(row).replace(" N", f" {n}") + "\n" for n in range(30)))
    return str(file)


def with_formatted_pool(config):
    pools = {"words": {"sources": [{"kind": "file", "path": write_rows(FORMATTED)}]}}
    return config.model_copy(update={"data": DataConfig(pools=pools, heldout_fraction=0.5)})


def keeps_markers(config):
    pool = read_pools(with_formatted_pool(config), chat_tokenizer("phi"), ["words"])["words"]
    return "[INST]" in pool.train[0].messages[0]["content"]


@old_and_new
def test_only_an_older_run_and_the_work_on_its_exports_keep_text_whole(
    work, overrides, monkeypatch
):
    config = load(RunConfig, "sft.yaml", overrides)
    for _ in range(2):  # The first pass records the new format.
        assert keeps_markers(config) == (not overrides)
        RunDir.of(config).create(config)
    monkeypatch.setenv(SHARD_OUTPUT, str(RunDir.of(config).path / "evaluations/s/shards/k/output"))
    assert keeps_markers(load(RunConfig, "sft.yaml", ["name=later"])) == (not overrides)


@pytest.mark.parametrize("version", ["0.5", "0.6"])
def test_a_run_since_0_5_keeps_splitting_text(work):
    config = load(RunConfig, "sft.yaml")
    RunDir.of(config).create(config)
    assert not keeps_markers(config)


@old_and_new
def test_only_an_older_evaluation_keeps_text_whole(work, overrides):
    config = load(EvaluateConfig, "eval.yaml", overrides)
    begin(config, "eval")
    file = heldout_file(with_formatted_pool(config), "words", work)
    assert ("[INST]" in file.read_text()) == (not overrides)


@old_and_new
def test_only_an_older_refinement_keeps_text_whole(work, overrides):
    rows = [f"input.path={write_rows(FORMATTED)}", "input.format=auto"]
    config = load(RefineConfig, "refine.yaml", overrides + rows)
    begin(config, "refine")
    _, (records, _) = Pipeline(config, gpu=False).read_input()
    assert ("[INST]" in records[0].question) == (not overrides)


FITS = [
    (FORMATTED, {"answer": "completion"}),
    (
        {"text": "Hive N hums.", "summary": "Hum N", "topic": "bees"},
        {"prompt": "text", "answer": "topic"},
    ),
    (
        {"query": "Weigh N", "answers": CALLS, "tools": [{"name": "weigh"}]},
        {"prompt": "query", "answer": "answers"},
    ),
]
"""Rows, each with the settings that version 0.4 chose for it."""


@pytest.mark.parametrize(("row", "chosen"), FITS)
def test_a_fit_finds_the_work_on_the_fields_that_0_4_chose(tmp_path, monkeypatch, row, chosen):
    monkeypatch.chdir(tmp_path)
    unpack("0.4-commands", tmp_path, "inputs/")
    settings = {"base": str(tmp_path / "base"), "target": "out", "gpus": 0}
    arguments = ([str(tmp_path / "tuned")], [write_rows(row)], settings)
    old = Work.of(fit_config(*arguments, {f"domain.{key}": v for key, v in chosen.items()}))
    assert Work.of(with_inputs(fit_config(*arguments))) != old
    old.directory.mkdir(parents=True)
    old.prompts.touch()
    assert Work.of(with_inputs(fit_config(*arguments))) == old
