"""`kind: dataset` checks its files before the `datasets` library converts them."""

import bz2
import gzip
import json

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.config.data import DatasetSource
from megadistill.data.readers import dataset_files, limits
from megadistill.data.sources import source_rows

DEEP = b'{"prompt": "a"}\n{"prompt": "b", "x": ' + b"[" * 100_000 + b"]" * 100_000 + b"}\n"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    (tmp_path / "set").mkdir()
    return tmp_path / "set"


def read(folder, **settings):
    source = DatasetSource(kind="dataset", path=str(folder), **settings)
    return [row.values for row in source_rows(source)]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("train.jsonl", DEEP, r"train\.jsonl: row 2 .*100 levels"),
        ("train.jsonl.bz2", bz2.compress(DEEP), r"train\.jsonl\.bz2: .*100 levels"),
        ("train.jsonl", b'{"prompt": "cut\n' + DEEP, r"train\.jsonl: row 1 .*JSON"),
        ("train.csv", b"question;answer\nWhy, then?;So\n", r"train\.csv: .*';'.*kind: file"),
        ("train.csv", b"question\tanswer\nWhy?\tSo\n", r"train\.csv: .*'\\t'.*kind: file"),
        ("train.csv", b"Quiz\nquestion,answer\nWhy?,So\n", r"train\.csv: .*line 2.*kind: file"),
        ("train.xlsx", b"", "kind: file"),
    ],
    ids=range(7),
)
def test_a_file_that_would_crash_or_be_misread_is_reported(folder, name, content, message):
    (folder / name).write_bytes(content)
    with pytest.raises(ValueError, match=message):
        read(folder)


@pytest.mark.parametrize("name", ["train.jsonl.gz", "train.txt.gz"])
def test_a_huge_compressed_line_is_not_converted(folder, name):
    (folder / name).write_bytes(gzip.compress(b'{"x": "') + gzip.compress(b"a" * (1 << 20)) * 900)
    with pytest.raises(ValueError, match=rf"{name}: .*64 MiB"):
        read(folder)


def test_brackets_in_strings_and_an_array_on_one_line_are_within_the_limits(folder, monkeypatch):
    monkeypatch.setattr(dataset_files, "CHUNK", 7)
    monkeypatch.setattr(dataset_files, "DEFAULT", limits.Longest(400))
    rows = [{"prompt": "\\" * size + '"' + "[" * 150 + "\\"} for size in range(9)]
    (folder / "train.json").write_text(json.dumps(rows))
    assert read(folder) == rows


def test_a_separator_that_the_card_declares_is_accepted(folder):
    card = "---\nconfigs:\n- {config_name: default, data_files: a.csv, sep: ';'}\n---\n"
    (folder / "README.md").write_text(card)
    (folder / "a.csv").write_text("\nquestion;answer\nWhy?;So\n")
    expected = datasets.load_dataset(str(folder), split="train").to_list()
    assert read(folder) == expected == [{"question": "Why?", "answer": "So"}]


def test_parquet_files_are_checked_by_their_footers_alone(folder, monkeypatch):
    monkeypatch.setattr("megadistill.data.readers.columnar._rows", None)
    pq.write_table(pa.table({"prompt": ["a"]}), folder / "train.parquet")
    assert read(folder) == [{"prompt": "a"}]
    pq.write_table(pa.table({"prompt": pa.repeat("a", 300_000)}), folder / "test.parquet")
    with pytest.raises(ValueError, match=r"test\.parquet: .*300,000 rows"):
        read(folder)
