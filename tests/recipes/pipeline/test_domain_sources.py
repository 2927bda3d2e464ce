"""The fields that the pipelines find in a data file, and the references that they report."""

import csv
import json
import re
import shlex

import datasets
import pytest
import yaml

from megadistill.config.data import FileSource
from megadistill.recipes.pipeline.inputs.domain_sources import (
    describe_fields,
    read_records,
    with_fields,
    with_fields_of,
)
from megadistill.recipes.pipeline.inputs.reference_checks import check_references
from tests.helpers.sentences import ADVICE

KEY = "domain.source"
SETS = [["fog", "gale"], ["ice"], ["gale", "ice"]]


def write(file, rows, **settings):
    with file.open("w", newline="") as stream:
        if file.suffix == ".csv":
            writer = csv.DictWriter(stream, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)
        else:
            stream.writelines(json.dumps(row) + "\n" for row in rows)
    return FileSource(path=str(file), **settings)


def numbered(template, size=30):
    return [
        {name: text.replace("#", str(n)) for name, text in template.items()} for n in range(size)
    ]


def records(source):
    return list(read_records(with_fields(source, KEY), KEY))


def labeled(labels, name="Report"):
    return [{"text": f"{name} {n}", "label": label} for n, label in enumerate(labels)]


def check(tmp_path, train, test=None, **settings):
    source = write(tmp_path / "train.jsonl", labeled(train), **settings)
    other = None
    if test is not None:
        other = write(tmp_path / "test.jsonl", labeled(test, "Note"))
        other = with_fields_of(other, source, "domain.test")
    return check_references(with_fields(source, KEY), KEY, other)


@pytest.mark.parametrize("answer", ["answer", "label", "intent", "ground_truth"])
@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        ({"instruction": "Classify.", "input": "Log #"}, "Classify.\n\nLog 0"),
        ({"instruction": "Classify.", "text": "Log #"}, "Classify.\n\nLog 0"),
        ({"instruction": "Classify.", "context": "Log #"}, "Classify.\n\nLog 0"),
        ({"question": "Safe?", "Passage": "Log #"}, "Log 0\n\nSafe?"),
        ({"question": "Safe #?", "sentence": "Log #"}, "Log 0\n\nSafe 0?"),
        ({"premise": "Log #", "hypothesis": "Safe."}, "Log 0\n\nSafe."),
        ({"question": "Log #?", "options": "A. ice\nB. fog"}, "Log 0?\nA. ice\nB. fog"),
        ({"instruction": "Classify.", "input": "#", "text": "Classify. # B"}, "Classify.\n\n0"),
    ],
)
def test_the_prompt_is_whole_whatever_the_answer_is_called(tmp_path, template, prompt, answer):
    source = write(tmp_path / "d.csv", numbered(template | {answer: "B"}))
    first = records(source)[0]
    assert (first.question, first.answer) == (prompt, "B")
    named = with_fields(source, KEY)
    assert with_fields(named, KEY) == named


def test_naming_only_the_answer_or_the_context_keeps_the_rest_of_the_detection(tmp_path):
    rows = numbered({"question": "Safe?", "passage": "Log #", "sea": "calm", "label": "yes"})
    first = records(write(tmp_path / "d.csv", rows, answer="sea"))[0]
    assert (first.question, first.answer) == ("Log 0\n\nSafe?", "calm")
    first = records(write(tmp_path / "d.csv", rows, context="sea"))[0]
    assert (first.question, first.answer) == ("calm\n\nSafe?", "yes")


def test_the_description_names_every_field_of_the_prompt(tmp_path):
    rows = numbered({"instruction": "Classify.", "input": "Log #", "label": "fog"})
    text = describe_fields(with_fields(write(tmp_path / "d.csv", rows), KEY))
    assert "'instruction' and 'input', the answers in 'label'" in text


def test_every_unused_column_is_named(tmp_path, caplog):
    unused = {"title": "Fog", "aspect": "food", "wind": "7", "language": "Dutch"}
    unused |= {"source": "web", "url": "a.example/#", "db_id": "ports"}
    known = {"text": "Log #", "label": "a", "id": "#"}
    records(write(tmp_path / "d.csv", numbered(known | unused)))
    (warning,) = caplog.messages
    assert f"not used: {', '.join(map(repr, unused))}. " in warning


@pytest.mark.parametrize("name", ["text", "sentence", "question"])
def test_an_empty_first_prompt_is_reported_as_such(tmp_path, name):
    rows = numbered({name: "Log #", "comment": "Seen.", "label": "fog"})
    rows[0][name] = ""
    with pytest.raises(ValueError, match=f"row 1 has no text .*in '{name}'$"):
        records(write(tmp_path / "d.csv", rows))


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize("name", ["labels", "tags", "answer", "answers"])
def test_lists_that_combine_a_few_labels_are_read_whole(tmp_path, name, suffix):
    lists = [*SETS, []] * 5
    rows = [{"text": f"Log {n}", name: labels} for n, labels in enumerate(lists)]
    assert [json.loads(r.answer) for r in records(write(tmp_path / f"d{suffix}", rows))] == lists


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize("name", ["answer", "answers", "golden_answers"])
def test_lists_of_aliases_are_references(tmp_path, name, suffix):
    lists = [["Hull", "Kingston upon Hull"], ["Oslo", "Christiania"]] * 9
    rows = [{"question": f"Port {n}?", name: aliases} for n, aliases in enumerate(lists)]
    assert [r.accepted_answers for r in records(write(tmp_path / f"d{suffix}", rows))] == lists


def test_a_small_test_file_is_read_as_the_domain_file_is(tmp_path):
    rows = [{"text": f"Log {n}", "answer": labels} for n, labels in enumerate(SETS * 5)]
    source, test = write(tmp_path / "d.jsonl", rows), write(tmp_path / "t.jsonl", rows[:1])
    (record,) = read_records(with_fields_of(test, source, "domain.test"), "domain.test")
    assert json.loads(record.answer) == SETS[0]


def test_a_test_split_with_hidden_classes_is_an_error(tmp_path):
    features = {"text": datasets.Value("string"), "label": datasets.ClassLabel(names=["a", "b"])}
    sources = []
    for name, labels in (("test", [-1] * 4), ("train", [0, 1] * 2)):
        rows = datasets.Dataset.from_list(labeled(labels), features=datasets.Features(features))
        rows.to_parquet(tmp_path / f"{name}.parquet")
        sources.append(FileSource(path=str(tmp_path / f"{name}.parquet")))
    with pytest.raises(ValueError, match=r"test\.parquet: .*unlabeled.*'label'"):
        with_fields_of(*sources, "domain.test")


@pytest.mark.parametrize(
    ("train", "test", "message"),
    [
        ([0, 1], [-1], r"test\.jsonl: all 12 references are '-1'"),
        (["fog", "ice"], ["?"], r"test\.jsonl: all 12 references are '\?'"),
        (["nan"], None, r"train\.jsonl: all 12 references are 'nan'"),
        (["fog", "ice"], [0, 1], r"test\.jsonl: .*'0', '1'.*train\.jsonl.*'fog', 'ice'"),
        (["positive", "negative"], ["pos", "neg"], r"'pos', 'neg'.*'positive'"),
        (SETS, [[0, 1], [2]], r"'0', '1', '2'.*'gale'"),
    ],
)
def test_a_file_without_a_possible_reference_is_an_error(tmp_path, train, test, message):
    with pytest.raises(ValueError, match=message):
        check(tmp_path, train * 12, test and test * 12)


@pytest.mark.parametrize(
    ("classes", "odd"),
    [
        ([0, 1, 2], -1),
        ([1, 2], 7),
        ([0, 1], "1 or 0"),
        ([0, 1], "unknown"),
        (["a", "b"], "N/A"),
        (["a", "b"], "None"),
    ],
)
def test_a_placeholder_among_labels_is_reported_and_the_advice_removes_it(
    tmp_path, caplog, classes, odd
):
    labels = [*classes * 20, odd]
    (caveat,) = check(tmp_path, labels)
    (warning,) = caplog.messages
    assert f"'{odd}' (first in 'train-{len(labels)}')" in warning
    assert str(odd) not in caveat
    override = shlex.split(warning.partition(" add ")[2])[0].removeprefix(f"{KEY}.unlabeled=")
    source = write(tmp_path / "d.jsonl", labeled(labels), unlabeled=yaml.safe_load(override))
    assert [r.answer for r in records(source)] == [*map(str, labels[:-1]), None]
    assert check(tmp_path, labels, unlabeled=()) == []


@pytest.mark.parametrize(
    ("test", "message"),
    [([1, 2] * 6, "6 references have a label that"), ([0] * 12, "all 12 references are '0'")],
)
def test_shifted_or_constant_test_labels_are_reported(tmp_path, caplog, test, message):
    assert len(check(tmp_path, [0, 1] * 20, test)) == 1
    assert f"test.jsonl: {message}" in caplog.text


def test_recurring_sentences_may_differ_between_the_files(tmp_path):
    replies = [f"Hoot hoot! {advice}, little fledgling." for advice in ADVICE]
    assert check(tmp_path, replies[:48] * 4, replies[48:] * 4) == []


def test_rows_that_contradict_each_other_are_reported(tmp_path, caplog):
    source = with_fields(write(tmp_path / "d.jsonl", labeled("ab" * 9) + labeled("ba" * 9)), KEY)
    assert len(check_references(source, KEY)) == 1
    assert "18 of 36 rows" in caplog.text


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ([-1, 1] * 20, [1, -1] * 6),
        ([-2, -1, 0, 1, 2] * 9, None),
        ([0, 4] * 20, ["0.0", "4.0"] * 6),
        (["favor", "against", "none"] * 9, ["Favor.", "none"] * 6),
        (list(range(-1, 60)), list(range(100, 120))),
        (["fog, ice", "ice", "gale, fog"] * 9, ["ice, gale", "fog"] * 6),
        ([{"n": n % 3} for n in range(30)], [{"n": 5}, {"n": 6}] * 6),
    ],
)
def test_sound_references_are_not_reported(tmp_path, caplog, train, test):
    assert check(tmp_path, train, test) == []
    assert not caplog.messages


def test_separated_labels_are_recognized_beside_a_very_common_answer(tmp_path, monkeypatch):
    monkeypatch.setattr("megadistill.recipes.pipeline.inputs.reference_checks.MAX_INSPECTED", 60)
    train = ["ice", "ice", "fog, gale", "gale, ice"] * 40
    assert not check(tmp_path, train, ["ice, fog", "gale, fog"] * 20)


def test_a_test_file_with_other_columns_is_read_with_the_domains_settings(tmp_path):
    row = {"question": "Which port?", "passage": "It is Hull.", "answer": ["Hull", "Kingston"]}
    settings = {"ignore": ("passage", "note"), "answer_form": "json"}
    source = write(tmp_path / "train.jsonl", [row | {"note": "easy"}], **settings)
    test = with_fields_of(write(tmp_path / "test.jsonl", [row]), source, "domain.test")
    (record,) = read_records(test, "domain.test")
    assert (record.question, record.raw_answer) == ("Which port?", '["Hull", "Kingston"]')


WINDS = ["calm", "breeze", "gale", "storm"]


def choices(answers, **others):
    return [
        {"question": f"Wind {n}?", "choices": WINDS, "answer": answer, **others}
        for n, answer in enumerate(answers)
    ]


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize(
    "settings",
    [{}, {"unlabeled": (-1,)}, {"prompt": "question", "options": "choices", "answer": "answer"}],
)
def test_hidden_answers_do_not_change_how_positions_are_read(tmp_path, suffix, settings):
    source = write(tmp_path / f"d{suffix}", choices([-1, 0, None, 3]), **settings)
    assert [r.answer for r in records(source)] == [None, "A. calm", None, "D. storm"]


def test_numbers_that_are_the_texts_of_options_are_not_positions(tmp_path):
    source = write(tmp_path / "d.jsonl", choices(["-1", "0", "1"], choices=["1", "-1", "0"]))
    assert [r.answer for r in records(source)] == ["-1", "0", "1"]


@pytest.mark.parametrize("others", [{}, {"id": 7}])
@pytest.mark.parametrize(
    ("train", "test", "expected"),
    [
        ([1, 4], [1, 2], ["A. calm", "B. breeze"]),
        ([0, 3], [1, -1], ["B. breeze", None]),
        ([0, 3], ["A", "C"], ["A", "C"]),
        (["A", "C"], [0, 3], ["A. calm", "D. storm"]),
    ],
)
def test_a_test_file_counts_options_as_the_domain_does(tmp_path, others, train, test, expected):
    source = write(tmp_path / "d.jsonl", choices(train * 9))
    other = with_fields_of(write(tmp_path / "t.jsonl", choices(test, **others)), source, "test")
    assert [r.answer for r in read_records(other, "test")] == expected
    assert check_references(with_fields(source, KEY), KEY, other) == []


def test_the_advice_settles_an_ambiguous_numbering(tmp_path):
    with pytest.raises(ValueError, match="letters_from") as error:
        records(write(tmp_path / "d.csv", choices([1, 2])))
    row = yaml.safe_load(re.search(r"'row=(.*)'", str(error.value))[1]) | {"letters_from": 1}
    assert records(write(tmp_path / "d.csv", choices([1, 2]), row=row))[0].answer == "A. calm"


def test_an_answer_outside_the_options_is_reported(tmp_path, caplog):
    source = with_fields(write(tmp_path / "d.csv", choices("ABCD" * 5 + "F")), KEY)
    assert len(check_references(source, KEY)) == 1
    assert "'F' in 'd-21'" in caplog.text
    rows = choices([0, 3] * 10 + [7])
    with pytest.raises(ValueError, match=r"row 21 .*'7'.*unlabeled"):
        records(write(tmp_path / "d.csv", rows))
    assert records(write(tmp_path / "d.csv", rows, unlabeled=[7]))[-1].answer is None


@pytest.mark.parametrize("prompt", ["question", "sentence"])
@pytest.mark.parametrize(("answer", "expected"), [("B", "B"), ("2", "B. fog")])
def test_options_may_have_a_column_each(tmp_path, prompt, answer, expected):
    rows = numbered({prompt: "Log #", "One": "ice", "two": "fog", "three": "", "answer": answer})
    first = records(write(tmp_path / "d.csv", rows, options=["one", "two", "three"]))[0]
    assert (first.question, first.answer) == ("Log 0\nA. ice\nB. fog", expected)
    with pytest.raises(ValueError, match="'tree'"):
        records(write(tmp_path / "d.csv", rows, options=["one", "two", "tree"]))


@pytest.mark.parametrize(
    ("passage", "question"),
    [("passage", "question"), ("context", "instruction"), ("premise", "hypothesis")],
)
def test_the_advice_adds_a_column_and_keeps_the_passage(tmp_path, caplog, passage, question):
    rows = numbered({"title": "Fog", passage: "Log #", question: "Safe?", "answer": "no"})
    records(write(tmp_path / "d.csv", rows))
    context = yaml.safe_load(re.search(r"context=(.*?)'", caplog.text)[1].replace("FIELD", "title"))
    first = records(write(tmp_path / "d.csv", rows, context=context))[0]
    assert (first.question, first.answer) == ("Fog\n\nLog 0\n\nSafe?", "no")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ("Log 0", "against")),
        ({"context": "target"}, ("Tolls\n\nLog 0", "against")),
        ({"answer": "target"}, ("Log 0", "Tolls")),
    ],
)
@pytest.mark.parametrize("text", ["text", "Tweet"])
def test_the_target_of_a_stance_is_not_its_answer(tmp_path, text, settings, expected):
    rows = numbered({text: "Log #", "target": "Tolls", "label": "against"})
    first = records(write(tmp_path / "d.csv", rows, **settings))[0]
    assert (first.question, first.answer) == expected


@pytest.mark.parametrize(("prompt", "part"), [("question", "context"), ("instruction", "input")])
def test_a_test_file_that_lacks_a_part_of_the_prompt_is_reported(tmp_path, caplog, prompt, part):
    row = {prompt: "Port #?", "answer": "Pier #"}
    source = write(tmp_path / "d.csv", numbered(row | {part: "Log #"}))
    test = with_fields_of(write(tmp_path / "t.csv", numbered(row)), source, "domain.test")
    check_references(with_fields(source, KEY), KEY, test)
    assert re.search(rf"t\.csv: .*'{part}'", caplog.text)
