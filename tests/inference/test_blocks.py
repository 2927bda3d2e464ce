"""A shard keeps every row that has arrived, and logs its progress."""

import logging
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import datasets
import pyarrow as pa
import pytest

from megadistill.inference import blocks
from megadistill.inference.blocks import JOURNAL, KEY, Blocks, read_blocks, write_rows


def test_resumed_rows_count_toward_progress_but_not_the_eta_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(blocks, "time", SimpleNamespace(monotonic=lambda: clock.now))
    caplog.set_level(logging.INFO, blocks.__name__)
    directory = tmp_path / "stage/shards/one/output"
    directory.mkdir(parents=True)
    labels = [{KEY: str(number)} for number in range(30)]
    with Blocks(directory, {}, labels, size=4) as first:
        for position in range(10):
            first.add(position, {})
    second = Blocks(directory, {}, labels, size=4)
    for position, clock.now in zip(second.missing(), (30, 31, 60), strict=False):
        second.add(position, {})
    assert caplog.messages == ["11 of 30 rows", "13 of 30 rows, ETA 0:05:40"]


def answers_in(directory: Path) -> Blocks:
    directory.mkdir(parents=True, exist_ok=True)
    return Blocks(directory, {"text": "string"}, [{KEY: str(n)} for n in range(12)], size=4)


def killed_copy(tmp_path: Path) -> Path:
    """Copy a shard's files while one slow request holds back each block, as a kill leaves them."""
    with answers_in(tmp_path / "running/shards/one/output") as running:
        for position in (1, 2, 3, 5, 6, 9):
            running.add(position, {"text": f"answer {position}"})
        running.add(10, {"text": None}, failed=True)
        return shutil.copytree(running.directory, tmp_path / "killed/shards/one/output")


def test_a_killed_shard_repeats_only_unanswered_and_failed_rows(tmp_path: Path) -> None:
    directory = killed_copy(tmp_path)
    with answers_in(directory) as resumed:
        assert resumed.missing() == [0, 4, 7, 8, 10, 11]
        for position in resumed.missing():
            resumed.add(position, {"text": f"answer {position}"})
    assert [row["text"] for row in read_blocks([directory])] == [f"answer {n}" for n in range(12)]
    assert not (directory / JOURNAL).exists()


@pytest.mark.parametrize("lost_bytes", [1, 30, 200])
def test_a_torn_journal_loses_only_its_last_row(tmp_path: Path, lost_bytes: int) -> None:
    journal = killed_copy(tmp_path) / JOURNAL
    journal.write_bytes(journal.read_bytes()[:-lost_bytes])
    with answers_in(journal.parent) as resumed:
        assert resumed.missing() == [0, 4, 7, 8, 9, 10, 11]
        resumed.add(11, {"text": "later"})
    assert answers_in(journal.parent).missing() == [0, 4, 7, 8, 9, 10]


def test_datasets_reads_the_written_rows(tmp_path: Path) -> None:
    rows = [{"text": "é", "scores": [0.5, None]}, {"text": None, "scores": []}]
    file = tmp_path / "rows.parquet"
    write_rows(file, rows, {"text": "string", "scores": pa.list_(pa.float64())})
    assert datasets.Dataset.from_parquet(str(file), cache_dir=str(tmp_path)).to_list() == rows


@pytest.mark.integration
def test_a_shard_that_sends_no_request_imports_neither_openai_nor_datasets(tmp_path: Path) -> None:
    code = (
        "import sys, pathlib, megadistill.evaluate.scoring, megadistill.inference.blocks as blocks;"
        "blocks.write_rows(pathlib.Path(sys.argv[1]), [{'text': 'a'}], {'text': 'string'});"
        "assert not {'openai', 'datasets'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code, tmp_path / "rows.parquet"], check=True)
