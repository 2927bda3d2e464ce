"""Placeholder prompts, a recipe's conditions on rows, and rows that are read without their answers."""

import json

import pytest

from megadistill.config import PrepareConfig, parse
from megadistill.prepare.pipeline import run_preparation
from tests.prepare.test_preparation import prepared, tree_of, write_jsonl


def prepare(directory, rows, row_format, *, settings=None, **part):
    file = write_jsonl(directory / "in.jsonl", rows)
    tree = tree_of(directory, [file], {"format": row_format}, **part) | {"duplicates": None}
    tree["recipe"]["prompts"] = "messages"
    run_preparation(parse(PrepareConfig, tree | (settings or {})))
    prompts = [row["messages"][-1]["content"] for row in prepared(directory)]
    return prompts, json.loads((directory / "out.card.json").read_text())


def chat(*texts):
    roles = ("user", "assistant")
    turns = [{"role": roles[at % 2], "content": text} for at, text in enumerate(texts)]
    return {"messages": turns}


def test_placeholder_and_empty_prompts_are_rejected_and_counted(tmp_path):
    placeholders = ["-", " -- \n", "…", "\u200b", "N/A", "None", "[deleted]"]
    real = ["7", "好", "🙂", "None of these?", "-1"]
    rows = [chat(text, "a") for text in (*placeholders, *real)]
    rows += [chat("Why?", "a", "?", "b"), chat("Why?", "a", "", "b"), chat("", "a")]
    prompts, card = prepare(tmp_path, rows, "messages", settings={"unusable": 9})
    assert prompts == [*real, "?"]
    reasons = card["parts"]["only"]["unusable_by_reason"]
    assert reasons == {"placeholder": 7, "empty_question": 1, "no_question": 1}


def test_a_placeholder_is_an_error_unless_rows_may_be_unusable(tmp_path):
    rows = [{"question": "Why?", "answer": "a"}, {"question": "-", "answer": "a"}]
    with pytest.raises(ValueError, match=r"row 2 .*'-'.*`unusable: 0`"):
        prepare(tmp_path, rows, "pairs")


def test_conditions_remove_rows_and_are_counted_one_by_one(tmp_path):
    rows = [
        {"question": "kept", "answer": "a", "level": 3, "origin": ["exam"]},
        {"question": "easy", "answer": "a", "level": 1, "origin": ["exam"]},
        {"question": "test", "answer": "a", "level": 3, "origin": ["PRÜFUNG-test"]},
    ]
    prompts, card = prepare(
        tmp_path, rows, "pairs", where={"level": "3"}, exclude={"origin": ["prüfung"]}
    )
    assert prompts == ["kept"]
    excluded = card["parts"]["only"]["excluded"]
    assert excluded == {"level is not '3'": 1, "origin contains 'prüfung'": 1}


def test_a_condition_that_removes_every_row_is_reported(tmp_path):
    rows = [{"question": "Why?", "answer": "a", "level": 3.0}]
    with pytest.raises(ValueError, match="level is not '3': 1"):
        prepare(tmp_path, rows, "pairs", where={"level": "3"})


def test_a_condition_on_a_missing_field_is_an_error(tmp_path):
    rows = [{"question": "Why?", "answer": "a", "dataset_name": "test"}]
    with pytest.raises(ValueError, match=r"no field 'dataset'.*dataset_name"):
        prepare(tmp_path, rows, "pairs", exclude={"dataset": ["test"]})


@pytest.mark.parametrize(
    ("row_format", "row", "prompt"),
    [
        ("pairs", {"question": "Why?"}, "Why?"),
        ("auto", {"question": "Why?"}, "Why?"),
        ("auto", {"instruction": "Add", "input": "1 2"}, "Add\n\n1 2"),
        ("auto", chat("Why?", "Because."), "Why?"),
        ("messages", chat("Why?", "Because.", "Really?"), "Really?"),
        ("choices", {"question": "Why?", "options": ["x", "y"], "answer": "z"}, "Why?\nA. x\nB. y"),
        (
            "medmcqa",
            {"question": "Why?", "opa": "w", "opb": "x", "opc": "y", "opd": "z", "cop": -1},
            "Why?\nA. w\nB. x\nC. y\nD. z",
        ),
    ],
)
def test_prompts_only_needs_no_answer_and_writes_none(row_format, row, prompt, tmp_path):
    assert prepare(tmp_path, [row], row_format, prompts_only=True)[0] == [prompt]
    assert prepared(tmp_path)[0]["answer"] is None


def test_a_skipped_benchmark_is_reported_until_it_is_checked(tmp_path, caplog):
    rows = [{"question": "Why?", "answer": "a"}]
    check = {"benchmarks": {"medqa": None}, "unchecked": {"medical_heldout": "It is large."}}
    _, card = prepare(tmp_path, rows, "pairs", settings={"contamination": check})
    assert set(card["unchecked_benchmarks"]) == {"medqa", "medical_heldout"}
    assert "medical_heldout. It is large." in caplog.text
    check["benchmarks"]["medical_heldout"] = "packaged"
    _, card = prepare(tmp_path, rows, "pairs", settings={"contamination": check})
    assert set(card["unchecked_benchmarks"]) == {"medqa"}
