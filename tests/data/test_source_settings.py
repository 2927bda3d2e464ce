"""The source that `megadistill new` chooses reads as much of each row as it can."""

import json

import pytest

from megadistill.data.source_settings import choose_source
from megadistill.data.sources import source_records

CHAT = [{"role": "user", "content": "Tide?"}, {"role": "assistant", "content": "It is high."}]
CHOICES = {"question": "Tide?", "choices": ["low", "high"]}
LISTED = "Tide?\nA. low\nB. high"


def first_record(tmp_path, *rows):
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return next(source_records(choose_source("--domain-prompts", str(file))))


@pytest.mark.parametrize(
    ("rows", "question", "answer"),
    [
        ([{"messages": CHAT, "answer": "high"}], "Tide?", "It is high."),
        ([{"messages": CHAT, "prompt": "Tide?"}], "Tide?", "It is high."),
        ([{"messages": CHAT[:1], "answer": "high"}], "Tide?", "high"),
        ([{"chosen": CHAT, "rejected": CHAT[:1]}], "Tide?", "It is high."),
        ([{"Question": "Tide?", "Context": "Noon.", "Answer": "high"}], "Noon.\n\nTide?", "high"),
        ([{"instruction": "Tide?", "input": "Noon.", "output": "high"}], "Tide?\n\nNoon.", "high"),
        ([{"instruction": "Tide?", "input": "Noon."}], "Tide?\n\nNoon.", None),
        ([{"question": "Tide?", "context": {"page": 4}, "answer": "high"}], "Tide?", "high"),
        ([CHOICES | {"answer": "B"}], LISTED, "B"),
        ([CHOICES | {"answer": 1}, CHOICES | {"answer": 0}], LISTED, "B. high"),
        ([CHOICES | {"answer": "1"}, CHOICES | {"answer": "2"}], LISTED, "A. low"),
        ([CHOICES | {"label": 0}], LISTED, "A. low"),
        ([{"question": "6+1?", "choices": [7, 8], "answer": 7}], "6+1?\nA. 7\nB. 8", "7"),
        ([{"question": "1*1?", "choices": ["1", "0"], "answer": 0}], "1*1?\nA. 1\nB. 0", "A. 1"),
    ],
)
def test_the_chosen_source_reads_the_question_and_its_answer(tmp_path, rows, question, answer):
    record = first_record(tmp_path, *rows)
    assert (record.question, record.answer) == (question, answer)


def test_an_ambiguous_numbering_is_not_guessed(tmp_path):
    with pytest.raises(ValueError, match="letters_from"):
        first_record(tmp_path, CHOICES | {"answer": 1})


def test_unknown_fields_are_listed(tmp_path):
    with pytest.raises(ValueError, match=r"--domain-prompts: .*\['words'\]"):
        first_record(tmp_path, {"words": "Tide?"})
