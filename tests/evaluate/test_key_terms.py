"""Key-term recall rewards the facts that a question asks for, and not a fluent answer."""

import json

import pytest

from megadistill.common.locate import locate
from megadistill.evaluate.benchmarks import read_items
from megadistill.evaluate.benchmarks.key_terms import score_key_terms


def read(tmp_path, text, name="rows.jsonl"):
    (tmp_path / name).write_text(text)
    return list(read_items("key_terms", str(tmp_path / name)))


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("**Bile**, the Bone Marrow, and 1,200 more.", 1.0),
        ("A mobile marrow bone weighs 12000 g.", 0.0),
        ("bile bile bile", 1 / 3),
        ("", 0.0),
    ],
)
def test_a_term_counts_once_and_only_as_whole_words(tmp_path, answer, expected):
    (item,) = read(tmp_path, json.dumps({"prompt": "Why?", "terms": ["bile", "bone marrow", 1200]}))
    assert score_key_terms(item, answer).value == expected


def test_a_table_holds_the_terms_as_a_list_in_one_cell(tmp_path):
    (item,) = read(tmp_path, 'prompt,terms\nWhy?,"[""bile"", ""urea""]"\n', "rows.csv")
    assert (item.text, item.reference) == ("Why?", ["bile", "urea"])


@pytest.mark.parametrize("terms", ["bile, urea", [], ["bile", "the"], [None], None])
def test_unusable_terms_are_reported_with_their_row(tmp_path, terms):
    with pytest.raises(ValueError, match=r"rows.jsonl.* 1.*terms"):
        read(tmp_path, json.dumps({"prompt": "Why?", "terms": terms}))


def test_the_quickstart_asks_for_trained_answers_in_new_words():
    lines = locate("data", "packaged:health_training").read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    answers = {row["id"].rpartition("-")[0]: row["answer"] for row in rows}
    items = list(read_items("key_terms", "packaged:health_test"))
    assert {item.id for item in items} == answers.keys()
    assert {item.text for item in items}.isdisjoint(row["prompt"] for row in rows)
    for item in items:
        scores = {key: score_key_terms(item, answer).value for key, answer in answers.items()}
        assert scores.pop(item.id) == 1
        assert sum(scores.values()) / len(scores) < 0.05
        assert score_key_terms(item, item.text).value == 0
