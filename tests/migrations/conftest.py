import os
from pathlib import Path
from unittest import mock

import pytest

from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import Worker
from megadistill.migrations.directories.upgrade import run_shard
from tests.migrations.support import RELEASES, unpack, upgrade_config


@pytest.fixture(params=RELEASES)
def version(request):
    return request.param


@pytest.fixture
def work(version, tmp_path, monkeypatch):
    """The working directory, holding everything that the release wrote.

    The user's own configs have been through the changelog's upgrade step for renamed settings.
    """
    unpack(f"{version}-directories", tmp_path)
    for file in tmp_path.glob("*.yaml"):
        upgrade_config(file)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def started(monkeypatch):
    """Runs shards in this process and lists their stages. Loading a model or training fails."""
    stages = []

    def run_in_process(_, folders):
        for folder in folders:
            stages.append(Path(folder.path).parents[1].name)
            with mock.patch.dict(os.environ), mock.patch("sys.argv"):
                run_shard(folder.path)

    def fail(*_, **__):
        pytest.fail("finished work is being done again")

    monkeypatch.setattr(Worker, "work", run_in_process)
    monkeypatch.setattr(Gang, "train", fail)
    for name in (
        "evaluate.heldout_metrics.load_tokenizer",
        "inference.offline_model.start_batch_engine",
        "prepare.refine.similarity.SentenceEncoder",
    ):
        monkeypatch.setattr(f"megadistill.{name}", fail)
    return stages
