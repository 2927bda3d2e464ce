"""The tables of samples that a run sends to Weights & Biases."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from megadistill import Run
from megadistill.common import metrics
from megadistill.evaluate.report.decoding import ID_DECODER
from megadistill.trainer.collect import Batch
from megadistill.trainer.sample_tables import MAX_TABLES, SampleTables, open_sample_tables
from tests.helpers.tiny import camopd_tree, decisions, make_config, make_scored, make_tokenizer
from tests.trainer.test_loop import attempt

WORDS = " ".join(f"private{number}\x1b" for number in range(200))


def train(folder):
    """Train around fake engines, with the real wandb."""
    metrics.START_WAIT_S = metrics.FINISH_WAIT_S = 600
    make_tokenizer([WORDS]).save_pretrained(folder / "domain")
    stage = attempt(folder, log={"wandb": "offline", "samples": 2})
    tables = open_sample_tables(stage.run, stage.parts.config, stage.parts.metrics)
    stage.parts = replace(stage.parts, sample_tables=tables)
    stage.train()


@pytest.mark.integration
def test_offline_tables_equal_the_stored_samples_and_stay_in_the_run(tmp_path):
    """In a process of its own: wandb starts a service and hooks into the interpreter's exit."""
    home = tmp_path / "home"
    home.mkdir()
    others = {k: v for k, v in os.environ.items() if not k.startswith(("WANDB_", "XDG_"))}
    code = f"import sys, {__name__} as test; test.train(test.Path(sys.argv[1]))"
    subprocess.run(
        [sys.executable, "-c", code, str(tmp_path)],
        env=others | {"HOME": str(home), "WANDB_ERROR_REPORTING": "false"},
        cwd=Path(__file__).parents[2],
        check=True,
    )
    run = Run(tmp_path / "runs/tiny")
    steps = []
    for file in run.path.glob("wandb/offline-run-*/files/media/table/samples/*.json"):
        table = json.loads(file.read_text())
        rows = [dict(zip(table["columns"], row, strict=True)) for row in table["data"]]
        steps.append(rows[0]["step"])
        stored = run.samples(steps[-1]).head(2)
        assert file.name.startswith(stored.branch[0])
        assert [row["gap"] for row in rows] == pytest.approx(list(stored.gap))
        for column in ("prompt", "response"):
            escaped = [text.replace("\x1b", "\\x1b") for text in stored[column]]
            assert [row[column] for row in rows] == escaped
        assert "private" in rows[0]["prompt"]
    assert sorted(steps) == [1, 2, 3, 4, 5]
    assert not any(b"private" in file.read_bytes() for file in home.rglob("*") if file.is_file())


def test_a_long_run_sends_few_tables_and_misses_no_branch_that_takes_turns():
    sent = []
    writer = SimpleNamespace(write_table=lambda step, name, records: sent.append(name))
    tables = SampleTables(metrics=writer, decoder=ID_DECODER, count=1)
    algorithm = decisions()
    num_steps = 8 * MAX_TABLES
    for step in range(1, num_steps + 1):
        branch = "general" if step % 4 else "domain"
        scored = [make_scored([-1.0], [-2.0], branch=branch)]
        batch = Batch(branch=branch, selection=algorithm.select(scored), scored=scored)
        tables.write(step, num_steps, batch)
    assert sent.count("samples/general") == sent.count("samples/domain") == MAX_TABLES


def test_no_prompt_is_sent_unless_it_is_asked_for():
    config = make_config(camopd_tree(log={"wandb": "online"}))
    assert open_sample_tables(None, config, SimpleNamespace()) is None
    assert "samples" not in config.model_dump()["log"]
