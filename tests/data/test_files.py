"""Files as users have them: encodings, compressions, directories; each is read, or named."""

import codecs
import csv
import gzip
import json
from collections.abc import Callable
from pathlib import Path

import datasets
import pyarrow as pa
import pytest

from megadistill.common.locate import locate
from megadistill.config.rows import Location
from megadistill.data.readers import json_text
from megadistill.data.readers.files import (
    BadRowError,
    Longest,
    count_rows,
    files_of,
    read_all,
    read_rows,
)

ROWS = [{"prompt": "Grüße aus 東京", "answer": "1"}, {"prompt": "what? 🍇", "answer": "2"}]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
TABLE = "prompt,answer\n" + "".join(f"{row['prompt']},{row['answer']}\n" for row in ROWS)

ENCODINGS: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "windows lines": lambda text: text.replace("\n", "\r\n").encode(),
    "mark and windows lines": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16, big end first": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
}


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("kind", ["jsonl", "json", "array.json", "csv"])
def test_text_files_are_read_in_every_supported_encoding(
    tmp_path: Path, kind: str, encoding: str
) -> None:
    array = json.dumps(ROWS, indent=1, ensure_ascii=False)
    text = {"csv": TABLE, "array.json": array}.get(kind, LINES)
    file = tmp_path / f"rows.{kind}"
    file.write_bytes(ENCODINGS[encoding](text))
    assert [row.values for row in read_rows(file)] == ROWS
    assert count_rows(file) == 2


@pytest.mark.parametrize("suffix", [".gz", ".zst"])
@pytest.mark.parametrize("kind", ["jsonl", "array.json", "csv"])
def test_compressed_text_is_read(tmp_path: Path, kind: str, suffix: str) -> None:
    text = {"csv": TABLE, "array.json": json.dumps(ROWS)}.get(kind, LINES).encode()
    file = tmp_path / f"rows.{kind}{suffix}"
    packed = gzip.compress(text) if suffix == ".gz" else pa.compress(text, "zstd", asbytes=True)
    file.write_bytes(packed)
    rows = list(read_rows(file))
    assert [row.values for row in rows] == ROWS
    assert rows[0].name == f"{'rows.array' if kind == 'array.json' else 'rows'}-1"
    assert count_rows(file) == 2


@pytest.mark.parametrize("suffix", [".gz", ".zst"])
def test_a_truncated_or_invalid_compressed_file_is_reported(tmp_path: Path, suffix: str) -> None:
    file = tmp_path / f"rows.jsonl{suffix}"
    text = LINES.encode() * 5000
    packed = gzip.compress(text) if suffix == ".gz" else pa.compress(text, "zstd", asbytes=True)
    for content in (packed[: len(packed) // 2], LINES.encode()):
        file.write_bytes(content)
        with pytest.raises(ValueError, match=rf"rows\.jsonl{suffix}: row \d+ cannot be read"):
            list(read_rows(file))


@pytest.mark.parametrize("kind", ["jsonl", "csv"])
def test_a_non_utf8_row_is_reported_with_the_invalid_byte(tmp_path: Path, kind: str) -> None:
    file = tmp_path / f"rows.{kind}"
    text = {"jsonl": '{"prompt": "fine"}\n{"prompt": "café"}\n', "csv": "prompt\nfine\ncafé\n"}
    file.write_bytes(text[kind].encode("cp1252"))
    first, second = read_rows(file)
    assert first.values == {"prompt": "fine"}
    message = rf"rows\.{kind}: row 2 is not UTF-8: found the byte 0xe9; .*iconv -f cp1252"
    with pytest.raises(BadRowError, match=message):
        _ = second.values


def test_a_non_utf8_json_array_is_reported_with_the_row(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    file.write_bytes('[{"prompt": "fine"}, {"prompt": "café"}]'.encode("cp1252"))
    with pytest.raises(ValueError, match=r"rows\.json: row 2 .*UTF-8.*0xe9"):
        [row.values for row in read_rows(file)]


def test_a_lone_surrogate_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "rows.jsonl"
    file.write_text('{"prompt": "fine \\ud83c\\udf47"}\n{"prompt": "\\ud83d"}\n')
    first, second = read_rows(file)
    assert first.values == {"prompt": "fine 🍇"}
    with pytest.raises(BadRowError, match=r"row 2 .*0xd83d") as error:
        _ = second.values
    assert error.value.reason == "not_unicode"


def test_extra_csv_cells_are_allowed_only_if_blank(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("prompt,answer\na,b,\nc,d,e\n")
    first, second = read_rows(file)
    assert first.values == {"prompt": "a", "answer": "b"}
    with pytest.raises(BadRowError, match=r"rows\.csv: row 2 .*more cells"):
        _ = second.values


def test_a_stray_quote_does_not_swallow_the_rest_of_a_table(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text('prompt,answer\na,b\nc,"nine inches\ne,f\n')
    with pytest.raises(ValueError, match=r"rows\.csv: row 2 .*CSV: unexpected end"):
        list(read_rows(file))


def test_duplicate_column_names_are_rejected(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("prompt,answer,prompt,,\na,b,c,,\n")
    with pytest.raises(ValueError, match=r"rows\.csv: .*columns .*'prompt'"):
        list(read_rows(file))


@pytest.mark.parametrize("text", ["prompt\na\n" + "b" * 20, 'prompt\na\n"' + "b\n" * 20 + '"\n'])
def test_csv_rows_over_the_size_limit_are_rejected(tmp_path: Path, text: str) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(text)
    with pytest.raises(ValueError, match=r"rows\.csv: row 2 is longer than 0 MiB \(some_key\)"):
        list(read_rows(file, Longest(12, "some_key")))
    assert next(csv.reader(["b" * 20])) == ["b" * 20]  # other readers keep their limit


JSON_TEXTS = {
    "lines": LINES,
    "carriage returns": LINES.replace("\n", "\r"),
    "joined files": "".join(f"\ufeff{line}\n" for line in LINES.splitlines()),
    "array": json.dumps(ROWS),
    "indented array": json.dumps(ROWS, indent=2),
    "array of lines": "[" + ",\n".join(LINES.splitlines()) + "]",
    "indented objects": "\n".join(json.dumps(row, indent=2) for row in ROWS),
    "wrapped objects": LINES.replace(", ", ",\n "),
}


@pytest.mark.parametrize("layout", JSON_TEXTS)
def test_json_is_read_in_any_layout_under_any_extension(tmp_path, layout):
    for name in ("a.jsonl", "b.json", "c.ndjson", "D.JSONL"):
        (tmp_path / name).write_bytes(JSON_TEXTS[layout].encode())
        rows = [(row.number, row.values) for row in read_rows(tmp_path / name)]
        assert rows == list(enumerate(ROWS, start=1))
        assert count_rows(tmp_path / name) == 2


def test_an_array_is_read_wherever_its_chunks_end(tmp_path, monkeypatch):
    rows = [
        {"a": 'x"\\🍇' * 4, "b": [True, None, -1.5e-7, float("-inf")]},
        12345.5e10,
        {"c": 2**70},
    ]
    (tmp_path / "a.json").write_text(json.dumps(rows))
    for size in range(1, 130):
        monkeypatch.setattr(json_text, "CHUNK", size)
        assert [row.content for row in read_rows(tmp_path / "a.json")] == rows


@pytest.mark.parametrize("first", ['{"prompt": "cut', '{"prompt": ', "[INFO] start", "{", "[1]"])
def test_a_damaged_first_line_spoils_only_itself(tmp_path, first):
    (tmp_path / "a.jsonl").write_text(f"{first}\n{LINES}")
    assert [row.content for row in read_rows(tmp_path / "a.jsonl")][1:] == ROWS


@pytest.mark.parametrize("end", ['{"a": 2,}]', "]", '{"a": ', '{"a": 2}][]', '{"a": 2} {}]'])
def test_an_error_in_an_array_names_its_line(tmp_path, end):
    (tmp_path / "a.json").write_text(f'[\n{{"a": 1}},\n{end}')
    with pytest.raises(ValueError, match=r"a\.json: row [23] is not JSON.*line 3"):
        list(read_rows(tmp_path / "a.json"))


def rows_at(path, **options):
    return [row.values for row in read_all(files_of(Location("data", str(path)), **options))]


def test_a_saved_dataset_gives_the_rows_that_datasets_loads(tmp_path):
    datasets.Dataset.from_list(ROWS).save_to_disk(tmp_path / "saved", num_shards=2)
    loaded = datasets.load_from_disk(tmp_path / "saved")
    loaded.map(lambda row: {"answer": "cached"})
    assert list((tmp_path / "saved").glob("cache-*.arrow"))
    assert rows_at(tmp_path / "saved") == rows_at(tmp_path / "sav*") == list(loaded) == ROWS


def test_arrows_json_type_is_decoded(tmp_path):
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "tool_calls": [{"n": 1}]}]
    column = pa.ListArray.from_arrays([0, 2], pa.array(map(json.dumps, turns), pa.json_()))
    table = pa.table({"messages": column})
    with pa.ipc.new_file(tmp_path / "a.arrow", table.schema) as writer:
        writer.write(table)
    assert rows_at(tmp_path / "a.arrow") == [{"messages": turns}]


def test_only_one_split_of_a_saved_dataset_is_read(tmp_path):
    train, test = (datasets.Dataset.from_list([row]) for row in ROWS)
    datasets.DatasetDict(train=train, test=test).save_to_disk(tmp_path)
    assert rows_at(tmp_path) == ROWS[:1]
    assert rows_at(tmp_path / "test") == rows_at(tmp_path, split="test") == ROWS[1:]
    datasets.DatasetDict(dev=train, test=test).save_to_disk(tmp_path / "exam")
    assert rows_at(tmp_path / "exam", split="validation") == ROWS[:1]
    with pytest.raises(ValueError, match=r"'dev', 'test'.*'train'"):
        rows_at(tmp_path / "exam")


def test_metadata_lock_files_and_copies_are_not_data(tmp_path, caplog):
    (tmp_path / "a.csv").write_text(TABLE)
    for name in ("dataset_info.json", "state.json", "README.md", "~$a.xlsx", "._a.csv"):
        (tmp_path / name).write_text('{"not": "a row"}')
    assert rows_at(tmp_path) == rows_at(tmp_path / "*") == ROWS
    for name in ("a.tsv", "source.xlsx", "B.TSV"):
        (tmp_path / name).write_text(TABLE.replace(",", "\t"))
    names = [row.name for row in read_all(files_of(Location("data", str(tmp_path))))]
    assert names == ["B-1", "B-2", "a-1", "a-2"]
    assert "['a.tsv', 'source.xlsx']" in caplog.text


def test_directories_globs_and_packaged_datasets_expand_to_sorted_files(tmp_path: Path) -> None:
    for name in ("b.jsonl", "b.card.json", "a.csv", "c.jsonl.gz", "notes.txt"):
        (tmp_path / name).write_text("")
    assert [file.name for file in files_of(Location("data", str(tmp_path)))] == [
        "a.csv",
        "b.jsonl",
        "c.jsonl.gz",
    ]
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / "d.jsonl").write_text(LINES)
    pattern = files_of(Location("data", f"{tmp_path}/*/[cd].jsonl"))
    assert [file.name for file in pattern] == ["d.jsonl"]
    assert [row.name for row in read_all(pattern)] == ["d-1", "d-2"]
    (packaged,) = files_of(Location("data", "packaged:health_answers"))
    assert len(list(read_rows(packaged))) == 62


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("gone.jsonl", "input.path: .*gone.jsonl'.*not exist"),
        ("*.jsonl", r"input.path: .*no data file .*\*\.jsonl'"),
        ("empty", "input.path: .*no data file .*empty'"),
        (
            "rows.txt",
            r"input.path: .*rows\.txt'.*\.csv.*\.gz",
        ),
    ],
)
def test_a_path_without_data_is_reported(tmp_path: Path, name: str, message: str) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "rows.txt").write_text("x")
    with pytest.raises(ValueError, match=message):
        files_of(Location("data", str(tmp_path / name)), key="input.path")


def test_a_file_given_instead_of_a_directory_is_reported_as_such(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where its relative path looks like a name of the hub."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "rows.jsonl").write_text(LINES)
    for name in ("data/rows.jsonl", "./data/rows.jsonl"):
        with pytest.raises(ValueError, match=f"'{name}'.*a file.*directory"):
            files_of(Location("dataset", name))


@pytest.mark.parametrize(
    ("kind", "name", "message"),
    [
        ("data", "packaged:none", "data: found 'packaged:none', expected .* general_prompts"),
        ("template", "packaged:none", "template: found 'packaged:none', expected .*fuse-v1"),
        ("model", "org/none@v1", "model: found .*hf download org/none --revision v1`"),
        ("data", "package:no_such/file.jsonl", "data: found 'package:no_such/file.jsonl', which"),
        ("model", "./none", "model: .*'./none'.*not exist"),
        ("dataset", "org/none", "dataset: found 'org/none', .*hf download --repo-type dataset org"),
    ],
)
def test_unresolvable_names_give_an_actionable_error(kind: str, name: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        locate(kind, name, download=False)  # type: ignore[arg-type]
