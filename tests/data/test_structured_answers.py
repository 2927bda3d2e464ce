"""Answers that are objects, lists of labels or several references, and rows without a label."""

import json
from decimal import Decimal

import datasets
import pytest

from megadistill.config.data import DataConfig, FileSource, PoolConfig, RowsSource
from megadistill.config.rows import RowConfig
from megadistill.data.manifest import manifest
from megadistill.data.pools import make_pools
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.rows.conversion import extra_columns, to_record
from megadistill.data.sources import source_records
from tests.helpers.chat_templates import chat_tokenizer

DETECTED = RowsSource()
NAMES = ["Hull", "Kingston upon Hull"]
SPANS = {"text": [*NAMES, "Hull"], "answer_start": [14, 0, 14]}


def read(values, fields=DETECTED):
    row = Row(source="rows.jsonl", stem="rows", number=1, content={"question": "Where?"} | values)
    return to_record(row, fields)


@pytest.mark.parametrize(
    "value",
    [
        {"port": "Tromsø", "depth": {"m": 7.5}, "closed": None},
        {"from": "Hull", "to": "Oslo"},
        [{"name": "Ann", "role": "pilot"}],
        {"name": "Ann", "role": "developer"},
        [{"text": "Hull", "label": "LOC"}],
        ["fog", "gale"],
        [],
    ],
)
@pytest.mark.parametrize(
    "fields",
    [
        DETECTED,
        RowsSource(prompt="question", answer="output"),
        RowConfig(format="pairs", answer="output"),
        RowConfig(format="auto"),
    ],
)
def test_an_object_or_a_list_is_read_whole(value, fields):
    record = read({"output": value}, fields)
    assert record.answer == json.dumps(value, ensure_ascii=False)
    assert record.accepted_answers == []


@pytest.mark.parametrize(
    "values",
    [
        {"answers": SPANS},
        {"answers": [{"text": text, "answer_start": 0} for text in NAMES]},
        {"answers": "{'text': array(['Hull', 'Kingston upon Hull'], dtype=object), "
         "'answer_start': array([14, 0], dtype=int32)}"},
        {"answer": {"value": "Hull", "aliases": NAMES[::-1], "normalized_value": "hull"}},
        {"answer": NAMES},
        {"targets": NAMES},
        {"answer": "Hull", "answer_aliases": NAMES[1:]},
        {"reward_model": {"style": "rule", "ground_truth": {"target": NAMES}}},
    ],
)  # fmt: skip
def test_the_first_reference_is_trained_on_and_all_survive_being_written(values):
    record = read(values)
    assert (record.answer, record.accepted_answers) == ("Hull", NAMES)
    as_chat = {"question": None, "messages": json.loads(json.dumps(record.conversation))}
    as_columns = {"answer": record.answer, **extra_columns(record)}
    assert read(as_chat).accepted_answers == read(as_columns).accepted_answers == NAMES


@pytest.mark.parametrize("value", [[], {"text": [], "answer_start": []}])
def test_an_unanswerable_question_has_no_answer(value):
    assert read({"answers": value}).answer is None


@pytest.mark.parametrize(
    "value",
    [
        {"type": "gale", "force": 9},
        [{"port": "Hull"}],
        [{"text": "Hull", "label": "LOC"}],
        [{"type": "LOC", "value": "Hull"}],
        [{"type": "port", "name": "Hull"}],
        {"text": "Fog", "tone": "calm"},
    ],
)
def test_an_object_in_an_assistant_turn_is_read_whole(value):
    turns = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": value}]
    assert read({"question": None, "messages": turns}).answer == json.dumps(value)


def test_the_form_of_the_answer_can_be_set():
    assert read({"answer": NAMES}, RowsSource(answer_form="json")).answer == json.dumps(NAMES)
    assert read({"output": str(NAMES)}, RowsSource(answer_form="json")).answer == json.dumps(NAMES)
    assert read({"output": NAMES}, RowsSource(answer_form="references")).accepted_answers == NAMES


@pytest.mark.parametrize("text", ["['a', 'b']", '{"a":1}', json.dumps(SPANS)])
def test_a_text_is_kept_as_it_is_and_takes_precedence(text):
    assert read({"answer": {"unit": "m"}, "solution": text}).answer == text


@pytest.mark.parametrize("name", ["label", "correct_answer", "correctIndex", "gold", "answer_idx"])
def test_the_options_of_a_question_are_not_its_references(name):
    assert read({"answers": NAMES, name: 1}).answer is None


def test_an_option_that_is_marked_as_wrong_is_not_a_reference():
    options = [{"text": "Oslo", "is_correct": False}, {"text": "Hull", "is_correct": True}]
    record = read({"answers": options})
    assert (record.answer, record.accepted_answers) == ("Hull", [])


def test_labeled_spans_are_one_answer():
    spans = [{"text": "Hull", "label": "LOC"}, {"text": "Ann", "label": "PER"}]
    assert read({"targets": spans}).answer == json.dumps(spans)


def test_an_object_in_the_input_is_shown_as_json():
    record = read({"question": None, "instruction": "Describe.", "input": {"port": "Hull"}})
    assert record.question == 'Describe.\n\n{"port": "Hull"}'


def test_class_indices_become_names_and_an_unlabeled_row_has_no_answer(tmp_path, caplog):
    classes = datasets.ClassLabel(names=["fog", "gale"])
    features = {"text": datasets.Value("string"), "one": classes, "all": datasets.List(classes)}
    columns = {"text": ["a", "b", "c"], "one": [1, -1, 0], "all": [[1, 0], [-1], []]}
    file = tmp_path / "rows.parquet"
    datasets.Dataset.from_dict(columns, features=datasets.Features(features)).to_parquet(file)

    def answers(name):
        source = FileSource(path=str(file), prompt="text", answer=name)
        return [record.answer for record in source_records(source, "pool")]

    assert answers("one") == ["gale", None, "fog"]
    assert "-1 in 'one'" in caplog.text
    assert answers("all") == ['["gale", "fog"]', None, "[]"]


def test_only_the_listed_placeholders_mean_unlabeled():
    values = (-1, "-1.0", " n/a", 0)
    source = RowsSource(unlabeled=(-1, "N/A"))
    assert [read({"answer": value}, source).answer for value in values] == [None, None, None, "0"]
    assert read({"answer": -1}).answer == "-1"


@pytest.mark.parametrize("name", ["text", "question", "input"])
def test_an_empty_prompt_is_reported_under_the_name_of_its_column(name):
    row = Row(source="rows.csv", stem="rows", number=1, content={name: "", "label": "fog"})
    with pytest.raises(BadRowError, match=f"row 1 has no text in '{name}'"):
        to_record(row, DETECTED)


@pytest.mark.parametrize("split", ["content", "id"])
def test_a_run_that_never_used_the_answers_keeps_its_fingerprint(tmp_path, split):
    tokenizer = chat_tokenizer("qwen3")

    def fingerprint(answers, answered=()):
        file = tmp_path / "rows.jsonl"
        file.write_text("".join(json.dumps({"prompt": f"Q{n}"} | answers) + "\n" for n in range(9)))
        pools = {"p": PoolConfig(sources=[FileSource(path=str(file))])}
        config = DataConfig(pools=pools, split=split)
        built = make_pools(config, tokenizer, 0, ["p"], answered=answered)
        return manifest(config, tokenizer, built)["data.pools.p"]

    # Version 0.3 read these rows as prompts without answers, or without their aliases.
    assert fingerprint({"answers": SPANS}) == fingerprint({"output": {"a": 1}}) == fingerprint({})
    assert fingerprint({"response": {"role": "assistant", "content": "Hull"}}) == fingerprint({})
    assert fingerprint({"answer": "Hull", "aliases": NAMES}) == fingerprint({"answer": "Hull"})
    assert fingerprint({"output": {"a": 1}}, ["p"]) != fingerprint({"output": {"a": 2}}, ["p"])


def test_content_parts_in_an_answers_field_are_its_text():
    parts = [{"type": "text", "text": "In Hull."}, {"type": "text", "text": "At noon."}]
    turns = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": parts}]
    assert read({"response": parts}).answer == read({"messages": turns}).answer


def test_content_parts_in_the_input_are_its_text():
    parts = [{"type": "text", "text": "Fog."}]
    record = read({"question": None, "instruction": "Describe.", "input": parts})
    assert record.question == "Describe.\n\nFog."


@pytest.mark.parametrize(
    "image", [{"bytes": b"PNG", "path": None}, [{"type": "image_url", "image_url": {"url": "a"}}]]
)
def test_an_image_is_never_written_as_json(image):
    with pytest.raises(BadRowError, match="in 'input'"):
        read({"question": None, "instruction": "Describe.", "input": image})
    with pytest.raises(BadRowError, match="in 'target'"):
        read({"target": image}, RowsSource(answer="target"))
    assert read({"target": image}).answer is None


@pytest.mark.parametrize("part", [{"image": "a.png"}, {"toolUse": {"name": "tide"}}])
def test_an_unsupported_content_part_is_not_trained_on_as_json(part):
    turns = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": [part]}]
    with pytest.raises(BadRowError, match="`content`"):
        read({"messages": turns})


def test_a_decimal_of_a_parquet_file_stays_a_number():
    answer = {"total": Decimal("7.50"), "count": Decimal(3)}
    assert read({"output": answer}).answer == '{"total": 7.5, "count": 3}'
