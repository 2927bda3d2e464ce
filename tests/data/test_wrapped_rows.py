"""Rows inside one JSON object are read, or are said to be nested."""

import json

import pytest

from megadistill.config.data import FileSource
from megadistill.data.readers.files import count_rows, read_rows
from megadistill.data.sources import source_records

ROWS = [{"question": f"Hive {n}?", "answer": "Calm."} for n in range(3)]
TEXTS = [{"text": f"Hive {n} is calm."} for n in range(3)]


@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize(
    ("key", "about", "rows"),
    [("hives", "v1.2", TEXTS), ("examples", "Our hives", TEXTS), ("faqs", "Our FAQ", ROWS)],
)
def test_the_only_list_of_objects_holds_the_rows(tmp_path, indent, key, about, rows):
    tree = {"tags": ["bees"], key: rows, "about": about, "meta": {"version": 2}}
    (file := tmp_path / "rows.json").write_text(json.dumps(tree, indent=indent))
    assert [row.content for row in read_rows(file)] == rows
    assert count_rows(file) == 3


@pytest.mark.parametrize(
    "row",
    [
        {"dialog": [{"role": "user", "content": "Hi"}]},
        {"prompt": "Hi", "shots": ROWS},
        {"entities": [{"text": "Ada", "label": "PER"}], "sentence": "Ada keeps bees."},
        {"正文": "蜜蜂很安静", "comments": [{"text": "Good."}]},
    ],
)
def test_a_single_row_keeps_its_lists(tmp_path, row):
    (file := tmp_path / "rows.json").write_text(json.dumps(row))
    assert [one.content for one in read_rows(file)] == [row]


@pytest.mark.parametrize("tree", [{"train": ROWS, "test": ROWS}, {"train": {"rows": ROWS}}])
def test_other_nestings_are_named(tmp_path, tree):
    (file := tmp_path / "rows.json").write_text(json.dumps(tree))
    with pytest.raises(ValueError, match=r"nested in \['train'"):
        list(source_records(FileSource(path=str(file))))
