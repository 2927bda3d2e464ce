"""The same records are held out, however they are named or read."""

import csv
import json
import shutil
import unicodedata

import datasets
import pytest

from megadistill.config.data import DataConfig, PackagedSource, PoolConfig
from megadistill.data.pools import make_pools
from megadistill.data.records import TURN, Record
from megadistill.data.sources import read_pool
from megadistill.data.split import (
    LARGE_GROUP,
    Splitter,
    is_heldout,
    record_key,
    row_key,
    split_column,
)
from tests.helpers.chat_templates import make_chat_tokenizer

NUM_ROWS = 40
QUESTIONS = [f"Café {number}?\nBe brief." for number in range(NUM_ROWS)]
PAIRS = [{"question": text, "answer": f"a{number}"} for number, text in enumerate(QUESTIONS)]
FIELDS = {"prompt": "question", "answer": "answer"}


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **fields):
    return {"role": "assistant", "content": text, **fields}


def write(file, rows, **fields):
    """Write rows as JSONL or CSV, and return the source that reads them."""
    with file.open("w", encoding="utf-8", newline="") as stream:
        if file.suffix == ".csv":
            writer = csv.DictWriter(stream, rows[0])
            writer.writeheader()
            writer.writerows(rows)
        else:
            stream.writelines(json.dumps(row) + "\n" for row in rows)
    return {"kind": "file", "path": str(file), **fields}


def pool_of(source, *, pool=None, **data):
    pools = {"p": {"sources": [source], **(pool or {})}}
    config = DataConfig.model_validate({"pools": pools, "heldout_fraction": 0.4, **data})
    return make_pools(config, make_chat_tokenizer("phi"), 0, ["p"])["p"]


def held_out(source, **settings):
    """Return the answers of the held-out records, which identify them."""
    answers = {prompt.answer for prompt in pool_of(source, **settings).heldout}
    assert len(answers) > 3
    return answers


def keys(source):
    return [record_key(r) for r in read_pool(PoolConfig.model_validate({"sources": [source]}))]


@pytest.fixture
def expected(tmp_path):
    return held_out(write(tmp_path / "pairs.jsonl", PAIRS, **FIELDS))


def test_a_key_is_the_same_in_every_version():
    # The first 63 bits of `printf 'Be kind. Hi there' | sha256sum`.
    turns = [{"role": "system", "content": "Be kind."}, user("Hi\r\nthere "), assistant("Hello")]
    assert row_key({}, turns) == "text-2f4882eec631669f"


def test_the_spelling_of_a_dataset_path_does_not_matter(tmp_path, monkeypatch, expected):
    monkeypatch.chdir(tmp_path)
    datasets.Dataset.from_list(PAIRS).save_to_disk("mine")
    shutil.copytree("mine", "copy")
    for path in ("./mine", "mine", str(tmp_path / "copy")):
        assert held_out({"kind": "dataset", "path": path, **FIELDS}) == expected


def test_names_ids_order_and_answers_do_not_matter(tmp_path, expected):
    rows = [row | {"id": f"x{number}"} for number, row in enumerate(reversed(PAIRS))]
    assert held_out(write(tmp_path / "other.jsonl", rows, **FIELDS)) == expected
    rows = [row | {"answer": row["answer"].upper()} for row in PAIRS]
    assert {a.lower() for a in held_out(write(tmp_path / "up.jsonl", rows, **FIELDS))} == expected


def test_saving_from_a_spreadsheet_does_not_matter(tmp_path, expected):
    texts = [
        unicodedata.normalize("NFD", text).replace("\n", "\r\n") + "\xa0" for text in QUESTIONS
    ]
    rows = [row | {"question": text} for row, text in zip(PAIRS, texts, strict=True)]
    assert held_out(write(tmp_path / "sheet.csv", rows, **FIELDS)) == expected


def test_the_row_format_and_the_template_do_not_matter(tmp_path, expected):
    source = write(tmp_path / "pairs.jsonl", PAIRS, row={"format": "pairs"})
    assert held_out(source) == held_out(source, pool={"template": "medical"}) == expected
    chats = [{"messages": [user(row["question"]), assistant(row["answer"])]} for row in PAIRS]
    assert held_out(write(tmp_path / "chats.jsonl", chats, prompt="messages")) == expected
    rows = [{"instruction": row["question"], "output": row["answer"]} for row in PAIRS]
    assert held_out(write(tmp_path / "alpaca.jsonl", rows, row={"format": "auto"})) == expected


def test_a_question_keeps_its_side_with_any_options(tmp_path):
    file = tmp_path / "choices.jsonl"
    rows = [{"question": text, "options": ["yes", "no"], "answer": "A"} for text in QUESTIONS]
    bare = keys(write(file, rows, prompt="question"))
    assert len(set(bare)) == NUM_ROWS
    assert keys(write(file, rows, prompt="question", options="options")) == bare
    assert keys(write(file, rows, row={"format": "choices", "open_ended": True})) == bare
    inline = [{"prompt": f"{text}\n\n(A) no\n(B) yes\n"} for text in QUESTIONS]
    assert keys(write(file, inline)) == bare


def test_chats_with_one_greeting_are_split_as_wholes_however_they_are_cut(tmp_path):
    def source(weight=1, **fields):
        rows = [
            {
                "messages": [
                    user("Hi"),
                    assistant(f"h{n}"),
                    user(q),
                    assistant(f"a{n}", weight=weight),
                ]
            }
            for n, q in enumerate(QUESTIONS)
        ]
        return write(tmp_path / "chats.jsonl", rows, **fields)

    last = held_out(source(row={}), pool={"turns": "last"})
    first = {answer.replace("a", "h") for answer in last}
    assert len(last) < NUM_ROWS - 3
    assert held_out(source(prompt="messages"), pool={"turns": "all"}) == first | last
    assert held_out(source(weight=0, row={})) == first
    limit = len(pool_of(source(row={}), pool={"turns": "last"}).train[0].token_ids) - 4
    assert pool_of(source(row={}), max_prompt_tokens=limit).num_shortened == NUM_ROWS
    assert held_out(source(row={}), pool={"turns": "last"}, max_prompt_tokens=limit) == last


def test_a_split_key_column_keeps_groups_together_in_any_file_type(tmp_path):
    rows = [row | {"split_key": number // 4} for number, row in enumerate(PAIRS)]
    groups = [str(number // 4) for number in range(NUM_ROWS)]
    assert keys(write(tmp_path / "groups.jsonl", rows, **FIELDS)) == groups
    assert keys(write(tmp_path / "groups.csv", rows, **FIELDS)) == groups
    assert row_key({"split_key": 3.0}, []) == "3"
    for blank in (None, " ", float("nan")):
        assert row_key({"split_key": blank}, [user("Hi")]) == row_key({}, [user("Hi")])


def test_the_turns_that_an_earlier_prepare_wrote_stay_together(tmp_path):
    turns = [user("Hi"), assistant("Hello"), user("Why?"), assistant("Because")]
    rows = [{"id": f"sft-7{TURN}{end - 1}", "messages": turns[:end]} for end in (2, 4)]
    assert keys(write(tmp_path / "sft.jsonl", rows, row={})) == ["sft-7", "sft-7"]


@pytest.mark.parametrize("name", ["medical", "general"])
def test_packaged_records_and_their_copies_are_split_by_their_ids(tmp_path, name):
    records = list(read_pool(PoolConfig(sources=[PackagedSource(name=name)])))
    ids = [record.id for record in records]
    pool = pool_of({"kind": "packaged", "name": name})
    assert [prompt.id for prompt in pool.heldout] == [i for i in ids if is_heldout(i, 0.4)]
    assert keys(write(tmp_path / "copy.jsonl", [{"prompt": r.question} for r in records])) == ids


def test_a_derived_row_gets_a_column_only_if_it_would_change_sides():
    whole = [user("Hi"), assistant("Hello"), user("Why?")]
    record = Record(id="a", prompt=tuple(whole), split_key=row_key({}, whole))
    assert split_column(record, {"id": "a", "messages": whole}) == {}
    for row in ({"messages": whole[:1]}, {"messages": whole, "question": record.question}):
        assert row_key(row | split_column(record, row), whole[:1]) == record.split_key


def test_many_prompts_with_one_key_get_a_warning(tmp_path, caplog):
    rows = [{"prompt": f"Pick one.\nA. x{number}\nB. y"} for number in range(LARGE_GROUP)]
    pool_of(write(tmp_path / "stem.jsonl", rows), heldout_fraction=0)
    assert caplog.text.count("split_key") == 1
    caplog.clear()
    pool_of(write(tmp_path / "same.jsonl", rows[:1] * LARGE_GROUP), heldout_fraction=0)
    assert "split_key" not in caplog.text


def test_the_tasks_of_an_environment_keep_their_sides_in_a_spreadsheet(tmp_path):
    def keys(name, rows):
        splitter = Splitter(DataConfig(pools={}), by_columns=True)
        records = read_pool(PoolConfig(sources=[write(tmp_path / name, rows)]), columns=True)
        return [splitter.key(record, record.messages) for record in records]

    expected = keys("tasks.jsonl", [{"prompt": "Go.", "size": n, "hard": True} for n in range(3)])
    saved = [{"Hard": "TRUE", "Prompt": "Go.", "Size": f"{n}.0 ", "Note": ""} for n in range(3)]
    assert len(set(expected)) == 3
    assert keys("tasks.csv", saved) == expected
