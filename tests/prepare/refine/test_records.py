"""Formats of the input."""

import csv
import json
import re
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.config.refine import InputConfig
from megadistill.inference.templates import load_template
from megadistill.prepare.refine.records import load_records, read_records, write_records
from megadistill.prepare.refine.rewriting import rewrite_chat

CHAT = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Hi"},
    {"role": "assistant", "content": "Hello"},
    {"role": "user", "content": "What is a fig?"},
    {"role": "assistant", "content": "A fruit."},
]
ROWS: list[dict[str, Any]] = [
    {"question": "What is a fig?", "answer": "A fruit."},
    {"messages": CHAT},
    {"instruction": "Translate.", "input": "une figue", "output": "a fig"},
    {"instruction": "Name a fruit.", "input": "", "output": "A fig"},
]


def write(file: Path, rows: list[dict[str, Any]]) -> InputConfig:
    if file.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), file)
    elif file.suffix == ".csv":
        with file.open("w", newline="") as stream:
            names = list(dict.fromkeys(name for row in rows for name in row))
            writer = csv.DictWriter(stream, names)
            writer.writeheader()
            writer.writerows(
                {k: v if isinstance(v, str) else json.dumps(v) for k, v in row.items()}
                for row in rows
            )
    elif file.suffix == ".json":
        file.write_text(json.dumps(rows))
    else:
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return InputConfig(path=str(file))


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet", "csv"])
def test_every_format_is_read_from_every_file(tmp_path: Path, suffix: str) -> None:
    for number, row in enumerate(ROWS):
        config = write(tmp_path / f"rows{number}.{suffix}", [row])
        (record,), rejected = read_records(config)
        assert not rejected
        assert record.id == f"rows{number}-1"
        texts = [turn["content"] for turn in record.messages]
        expected: Any = [
            (["What is a fig?"], "A fruit."),
            (["Be brief.", "Hi", "Hello", "What is a fig?"], "A fruit."),
            (["Translate.\n\nune figue"], "a fig"),
            (["Name a fruit."], "A fig"),
        ]
        assert (texts, record.answer) == expected[number]


def test_a_csv_may_hold_very_long_cells(tmp_path: Path) -> None:
    config = write(tmp_path / "rows.csv", [{"question": "q", "answer": "a" * 200_000}])
    (record,), _ = read_records(config)
    assert (len(record.raw_answer), record.problem) == (200_000, "too_long")


def test_column_names_are_configurable(tmp_path: Path) -> None:
    row = {"key": 5, "prompt": "What is a fig?", "reply": "A fruit.", "messages": "unused"}
    write(tmp_path / "rows.jsonl", [row])
    config = InputConfig(
        path=str(tmp_path / "rows.jsonl"),
        format="pairs",
        id="key",
        question="prompt",
        answer="reply",
    )
    (record,), _ = read_records(config)
    assert (record.id, record.answer) == ("5", "A fruit.")


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([], "no_answer"),
        ("nothing", "bad_messages"),
        ([{"role": "judge", "content": "x"}], "bad_messages"),
        ([{"role": "user", "content": "x"}], "no_answer"),
        ([{"role": "assistant", "content": "x"}], "no_question"),
        (
            [{"role": "system", "content": "x"}, {"role": "assistant", "content": "y"}],
            "no_question",
        ),
        ([{"role": "user", "content": {"x": 1}}], "not_text"),
    ],
)
def test_bad_chats_are_rejected(tmp_path: Path, messages: Any, reason: str) -> None:
    write(tmp_path / "rows.jsonl", [ROWS[0], {"messages": messages}])
    _, (rejection,) = read_records(InputConfig(path=str(tmp_path / "rows.jsonl")))
    assert (rejection.row, rejection.reason) == (2, reason)


def test_an_input_without_records_is_an_error(tmp_path: Path) -> None:
    config = write(tmp_path / "rows.jsonl", [{"a": 1}])
    with pytest.raises(ValueError, match=r"no usable\D* 1 rows\D* 1 "):
        read_records(config)
    (tmp_path / "rows.txt").write_text("x")
    with pytest.raises(ValueError, match=r"input\.path: .*rows\.txt.*\.jsonl"):
        read_records(InputConfig(path=str(tmp_path / "rows.txt")))


def test_records_round_trip_through_parquet(tmp_path: Path) -> None:
    records, _ = read_records(write(tmp_path / "rows.jsonl", ROWS))
    write_records(tmp_path / "records.parquet", records)
    assert load_records(tmp_path / "records.parquet") == records


def test_the_rewrite_prompt_keeps_earlier_turns(tmp_path: Path) -> None:
    (record,), _ = read_records(write(tmp_path / "rows.jsonl", [ROWS[1]]))
    template = load_template("packaged:rewrite-maths-v1", ("question", "answer"))
    chat = rewrite_chat(record, template)
    assert [turn["role"] for turn in chat] == ["system", "user", "assistant", "user", "assistant"]
    assert chat[3]["content"].startswith("What is a fig?\n\nReference answer:\nA fruit.")
    assert chat[4]["content"] == "Great! Let's think step by step."


def test_packaged_sets_are_read() -> None:
    records, rejected = read_records(InputConfig(path="packaged:health_answers"))
    assert len(records) >= 50
    assert not rejected
    assert all(record.problem is None for record in records)


def test_an_input_without_usable_rows_reports_an_example_of_each_reason(
    tmp_path: Path,
) -> None:
    rows = [
        "not json",
        '{"question": "a", "answer": " "}',
        "[1]",
        '{"question": "b", "answer": ""}',
    ]
    (tmp_path / "in.jsonl").write_text("\n".join(rows))
    facts = [
        "input.path: ",
        "4 rows",
        "2 empty_answer",
        "row 2: {'question': 'a', 'answer': ' '}",
        "1 not_json",
        "row 1: ",
        "column 1",
        "1 not_an_object",
        "row 3: ",
    ]
    with pytest.raises(ValueError, match=".*".join(map(re.escape, facts))):
        read_records(InputConfig(path=str(tmp_path / "in.jsonl")))


def test_ids_repeated_across_files_are_made_unique(tmp_path: Path) -> None:
    for name in "abc":
        write(tmp_path / f"{name}.jsonl", [{"id": "0", "question": name, "answer": "yes"}])
    write(tmp_path / "d.jsonl", [{"id": "0", "question": "c", "answer": "yes"}])
    records, (rejection,) = read_records(InputConfig(path=str(tmp_path), id="id"))
    assert [record.id for record in records] == ["0", "0~1", "0~1~1"]
    assert rejection.reason == "duplicate"
