"""Input past a limit gets an error that names the row and the limit, before it fills memory."""

import json
import re
import tracemalloc
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datasets import Dataset

from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.model_files import read_settings
from megadistill.data.readers import limits
from megadistill.data.readers.files import BadRowError, Longest, read_rows
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.dataset_info import renaming_of
from tests.data.test_tables import read, rewrite, workbook, write

MIB = 1 << 20


def nested(depth):
    return "[" * depth + "]" * depth


@pytest.mark.parametrize("frame", ['{"x": %s}', '[{"x": %s}]', '{\n"x": %s\n}'])
def test_rows_are_read_up_to_the_depth_limit_and_no_further(tmp_path, frame):
    deepest = nested(limits.MAX_DEPTH - 1)
    assert read(write(tmp_path, frame % deepest, "a.json")) == [{"x": json.loads(deepest)}]
    for depth in (limits.MAX_DEPTH, 100_000):
        with pytest.raises(ValueError, match=r"a\.json: row 1 .* 100 levels"):
            read(write(tmp_path, frame % nested(depth), "a.json"))


@pytest.mark.parametrize(
    ("text", "limit"),
    [
        (nested(101), "100 levels"),
        (nested(100_000), "100 levels"),
        ("['a', " * 150 + "]" * 150, "100 levels"),
        ("['a', " * 1000 + "]" * 1000, "100 levels"),
        ("[" + "-" * 10_000 + "1]", "100 levels"),
        ("[" + "1" * 5000 + "]", "4,300 digits"),
        ("[0x" + "f" * 5000 + "]", "4,300 digits"),
        ("['" + "a" * 4 * MIB + "']", "4 MiB"),
    ],
    ids=range(8),
)
def test_a_cell_past_a_limit_is_a_bad_row(text, limit):
    with pytest.raises(BadRowError, match=limit):
        parsed(text)


def test_rows_of_custom_code_are_checked_without_recursion():
    loop = []
    loop.append(loop)
    doubling = [0] * 3000
    for content in (loop, [doubling] * 3000, {"id": 10**5000}, {"text": "a" * 11}):
        assert isinstance(limits.checked(content, Longest(10)), BadRowError)


def test_a_huge_integer_spoils_only_its_own_line(tmp_path):
    first, second = read_rows(write(tmp_path, '{"id": %s}\n{"id": 2}' % ("9" * 5000), "a.jsonl"))
    assert "4,300 digits" in str(first.content)
    assert second.values == {"id": 2}


def test_values_are_counted_before_they_are_parsed_and_only_outside_strings(tmp_path):
    commas = "0," * limits.MAX_VALUES
    assert read(write(tmp_path, f'{{"x": "{commas}"}}', "a.jsonl")) == [{"x": commas}]
    with pytest.raises(ValueError, match=r"row 1 .*4,000,000"):
        read(write(tmp_path, f'{{"x": [{commas} not even JSON', "a.jsonl"))


@pytest.mark.parametrize(
    ("name", "start", "filler"),
    [
        ("a.jsonl", '{"x": 1}\n{"x": "', "a"),
        ("a.json", '[{"x": 1}, {"x": "', "a"),
        ("a.csv", 'x,y\n1,2\n3,"', "never closed" * 50 + "\n"),
        ("a.csv", 'x,y\n1,2\n"', "a" * 500 + '\n","'),
    ],
    ids=["line", "array element", "open quote", "cells of many lines"],
)
def test_a_huge_row_is_rejected_without_being_held(tmp_path, name, start, filler):
    file = write(tmp_path, start + filler * (32 * MIB // len(filler)), name)
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=r"row 2 .* 1 MiB"):
            list(read_rows(file, Longest(MIB)))
        assert tracemalloc.get_traced_memory()[1] < 24 * MIB
    finally:
        tracemalloc.stop()
        file.unlink()


def test_a_table_has_a_limited_number_of_columns(tmp_path):
    with pytest.raises(ValueError, match=r"16,385 columns.*16,384"):
        read(write(tmp_path, ",".join(f"c{n}" for n in range(16_385))))


@pytest.mark.parametrize(
    ("name", "row", "limit"),
    [
        ("a.jsonl.zst", b'{"x": 1}\n', "one row per byte"),
        ("a.csv.zst", b"\n", "one row per byte"),
        ("a.json.zst", b'{"x": 1}', "500 times"),
    ],
)
def test_a_compressed_file_that_expands_enormously_gives_no_row(tmp_path, name, row, limit):
    frame = pa.compress(row * (MIB // len(row)), "zstd", asbytes=True)
    (tmp_path / name).write_bytes(frame * 1000)
    with pytest.raises(ValueError, match=f"{name}.*{limit}"):
        next(read_rows(tmp_path / name))


def test_a_string_that_parquet_stores_once_is_counted_each_time(tmp_path):
    texts = pa.DictionaryArray.from_arrays([0] * 100_000, ["a" * MIB])
    table = pa.table({"x": pa.ListArray.from_arrays([0, len(texts)], texts)})
    pq.write_table(table, tmp_path / "a.parquet", store_schema=False)
    with pytest.raises(ValueError, match=r"a\.parquet.*100,000 MiB.*500 times"):
        read(tmp_path / "a.parquet")


def test_a_parquet_row_has_the_same_size_limit_as_a_line(tmp_path):
    pq.write_table(pa.table({"x": ["a", "b" * 2 * MIB]}), tmp_path / "a.parquet")
    first, second = read_rows(tmp_path / "a.parquet", Longest(MIB))
    assert first.values == {"x": "a"}
    assert "1 MiB" in str(second.content)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("Why?", "a" * 8 * MIB, "500 times"),
        ("<worksheet ", '<!DOCTYPE x [<!ENTITY a "b">]><worksheet ', "workbook"),
    ],
    ids=["long cell", "entity"],
)
def test_a_workbook_that_could_expand_enormously_is_rejected(tmp_path, old, new, message):
    file = rewrite(workbook(tmp_path, Data=[["prompt"], ["Why?"]]), (old, new))
    with pytest.raises(ValueError, match=rf"book\.xlsx.*{message}"):
        read(file)


def test_the_manual_states_every_limit():
    manual = (Path(__file__).parents[2] / "docs" / "data.md").read_text()
    section = re.split(r"^#+ ", manual.partition("## Limits")[2], flags=re.MULTILINE)[0]
    for name, value in vars(limits).items():
        if name.startswith(("MAX_", "MIN_")):
            assert (f"{value >> 20:,} MiB" if value % MIB == 0 else f"{value:,}") in section, name


def test_a_format_in_the_last_column_is_ignored_and_content_there_is_an_error(tmp_path):
    rows = [["prompt"], *([f"q{number}"] for number in range(200))]

    def fill(attribute, value):
        def edit(book):
            for number in range(1, len(rows) + 1):
                setattr(book["Data"][f"XFD{number}"], attribute, value)

        return workbook(tmp_path, edit, Data=rows)

    assert read(fill("number_format", "0%")) == [{"prompt": text} for (text,) in rows[1:]]
    with pytest.raises(ValueError, match=r"book\.xlsx.*'Data'.*XFD.* 100"):
        read(fill("value", " "))


@pytest.mark.parametrize("depth", [500, 100_000])
def test_deeply_nested_settings_are_an_error_that_names_the_file(tmp_path, depth):
    file = write(tmp_path, f'{{"x": {nested(depth)}}}', "dataset_info.json")
    data = write(tmp_path, "{}", "a.jsonl")
    for reader, path in ((read_settings, file), (read_json, file), (renaming_of, str(data))):
        with pytest.raises(ValueError, match=r"dataset_info\.json.*100 levels"):
            reader(path)


def test_chats_with_tool_calls_survive_an_export_to_csv(tmp_path):
    call = {"type": "function", "function": {"name": "f", "arguments": {"n": [1, -2], "s": ["x"]}}}
    messages = [
        {"role": "user", "content": "array([1], dtype=object)"},
        {"role": "assistant", "content": "", "tool_calls": [call, call]},
    ]
    dataset = Dataset.from_list([{"messages": messages}])
    dataset.to_csv(tmp_path / "a.csv")
    assert parsed(read(tmp_path / "a.csv")[0]["messages"]) == dataset[0]["messages"]
