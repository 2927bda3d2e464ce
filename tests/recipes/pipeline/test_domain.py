"""The split of a pipeline's rows, checked against the pools that a run builds from them."""

import json
import re

import pytest

from megadistill.config.data import DataConfig, FileSource, PoolConfig
from megadistill.config.domain import DomainConfig
from megadistill.data.pools import make_pools
from megadistill.data.records import TURN
from megadistill.data.sources import read_pool
from megadistill.recipes.pipeline.inputs import domain as domain_module
from megadistill.recipes.pipeline.inputs.domain import prepare_domain
from megadistill.recipes.pipeline.mixture.split import split_domain
from tests.helpers.chat_templates import chat_tokenizer

TOOL = {"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}


@pytest.fixture(autouse=True)
def _small_sample(monkeypatch):
    monkeypatch.setattr(domain_module, "SAMPLE_ROWS", 20)


def write(file, rows):
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return FileSource(path=str(file))


def pairs(numbers):
    return [{"question": f"Question {n}?", "answer": f"class_{n % 3}"} for n in numbers]


def chat(number, *, ends_with_call=False):
    call = {"type": "function", "function": {"name": "look", "arguments": {"n": number}}}
    turns = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": f"Hello {number}"},
        {"role": "assistant", "content": "Hi"},
        {"role": "user", "content": "Look it up."},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "found"},
        {"role": "assistant", "content": f"It is there {number}"},
    ]
    return {"messages": turns[:5] if ends_with_call else turns, "tools": [TOOL]}


def prepare(tmp_path, source, family="qwen3", is_source_seen=True, **settings):
    config = DomainConfig(source=source, **settings)
    tokenizer = chat_tokenizer(family)
    return prepare_domain(config, tokenizer, tmp_path / "data", is_source_seen=is_source_seen)


def records(rows):
    return list(read_pool(PoolConfig(sources=[FileSource(path=str(rows.path))])))


def questions(rows):
    return {record.question for record in records(rows)}


def pool_of(path, fraction=0.0, family="qwen3"):
    pools = {"p": PoolConfig(sources=[FileSource(path=str(path))], turns="all")}
    config = DataConfig(pools=pools, heldout_fraction=fraction)
    return make_pools(config, chat_tokenizer(family), 0, ["p"])["p"]


def test_the_held_out_rows_are_those_of_a_run_and_duplicates_stay_together(tmp_path):
    source = write(tmp_path / "d.jsonl", pairs([*range(150), *range(50)]))
    domain = prepare(tmp_path, source, heldout_fraction=0.3)
    ids = {r.id for rows in (domain.validation, domain.test) for r in records(rows)}
    assert ids == {prompt.id for prompt in pool_of(source.path, 0.3).heldout}
    sets = [questions(rows) for rows in (domain.train, domain.validation, domain.test)]
    assert sum(map(len, sets)) == len(set.union(*sets)) == 150
    assert domain.train.count + domain.validation.count + domain.test.count == 200
    numbers = [int(record.id.rpartition("-")[2]) for record in records(domain.test)]
    assert numbers != sorted(numbers)


@pytest.mark.parametrize(
    ("size", "fractions"), [(40, {0.4}), (110, {0.15, 0.2, 0.25}), (300, {0.1})]
)
def test_the_fraction_rises_for_a_small_file(tmp_path, size, fractions):
    config = DomainConfig(source=write(tmp_path / "d.jsonl", pairs(range(size))))
    domain = prepare_domain(config, chat_tokenizer("qwen3"), tmp_path / "data", wanted_rows=10)
    assert domain.heldout_fraction in fractions
    assert size == 40 or min(domain.validation.count, domain.test.count) >= 10
    assert f"only {domain.validation.count + domain.test.count} held-out" in domain.caveats[-1]


def test_too_few_different_prompts_are_an_error(tmp_path):
    with pytest.raises(ValueError, match=r"d\.jsonl: .*50 rows \(5 different"):
        prepare(tmp_path, write(tmp_path / "d.jsonl", pairs(range(5)) * 10))


def test_for_a_model_that_is_yet_to_be_trained_the_test_file_is_kept_whole(tmp_path):
    source = write(tmp_path / "d.jsonl", pairs(range(100)))
    test = write(tmp_path / "t.jsonl", pairs(range(80, 120)))
    domain = prepare(tmp_path, source, test=test, is_source_seen=False)
    tested = set().union(*map(questions, domain.tested))
    assert tested == {row["question"] for row in pairs(range(80, 120))}
    assert questions(domain.train) == {row["question"] for row in pairs(range(80))}
    assert domain.caveats[0].startswith("20 rows")


def test_a_specialist_is_validated_and_tested_on_the_test_rows_that_it_has_not_seen(tmp_path):
    source = write(tmp_path / "d.jsonl", pairs(range(100)))
    retyped = [row | {"question": row["question"].upper()[:-1]} for row in pairs(range(5))]
    rows = [*retyped, *pairs(range(80, 140)), *pairs(range(100, 110))]
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", rows))
    validation, test = questions(domain.validation), questions(domain.test)
    assert validation | test == {row["question"] for row in pairs(range(100, 140))}
    assert not validation & test
    assert abs(domain.validation.count - domain.test.count) <= 10
    assert (domain.train.count, domain.is_validated_on_test) == (100, True)
    assert domain.caveats[0].startswith("25 of 75 held-out domain rows")


def test_a_test_file_that_is_too_small_to_divide_has_only_test_rows(tmp_path):
    source = write(tmp_path / "d.jsonl", pairs(range(100)))
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", pairs(range(100, 107))))
    assert (domain.test.count, domain.is_validated_on_test) == (7, False)
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", pairs(range(100, 108))))
    assert (domain.validation.count, domain.test.count) == (4, 4)


@pytest.mark.parametrize("size", [5, 40])
def test_a_test_file_that_is_a_part_of_the_domain_file_is_held_out_with_a_warning(tmp_path, size):
    source = write(tmp_path / "d.jsonl", pairs(range(100)))
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", pairs(range(size))))
    assert set(numbers_in(domain.test)) <= set(range(size))
    assert min(numbers_in(domain.train)) >= size
    assert domain_module.PART_SEEN in domain.caveats


def numbers_in(rows):
    return [int(re.search(r"\d+", record.question)[0]) for record in records(rows)]


def test_held_out_rows_with_a_twin_in_training_do_not_count(tmp_path, caplog):
    retyped = [row | {"question": row["question"].lower()[:-1]} for row in pairs(range(100))]
    source = write(tmp_path / "d.jsonl", pairs(range(400)) + retyped)
    domain = prepare(tmp_path, source, heldout_fraction=0.3)
    trained = set(numbers_in(domain.train))
    heldout = pool_of(source.path, 0.3).heldout
    numbers = [int(re.search(r"\d+", one.messages[0]["content"])[0]) for one in heldout]
    unseen = sorted(number for number in numbers if number not in trained)
    assert sorted(numbers_in(domain.validation) + numbers_in(domain.test)) == unseen
    num_held_out = 500 - domain.train.count
    assert domain.caveats[0].startswith(f"{num_held_out - len(unseen)} of {num_held_out} held-out")
    assert domain.caveats[0] in caplog.text


def test_a_test_row_that_training_has_under_another_system_prompt_does_not_count(tmp_path):
    source = write(tmp_path / "d.jsonl", pairs(range(100)))
    rows = [row | {"system": "Answer as a doctor would."} for row in pairs(range(90, 130))]
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", rows))
    assert domain.validation.count + domain.test.count == 30


def test_chats_with_one_row_per_turn_keep_held_out_rows_and_leak_none(tmp_path):
    rows = []
    for number in range(150):
        turns = []
        for topic in ("price", "color", "weight", "origin"):
            turns.append({"role": "user", "content": f"The {topic} of item {number}?"})
            turns.append({"role": "assistant", "content": f"It is {topic} {number}."})
            rows.append({"messages": list(turns)})
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", rows))
    trained = numbers_in(domain.train)
    assert set(trained).isdisjoint(numbers_in(domain.validation) + numbers_in(domain.test))
    assert min(domain.validation.count, domain.test.count) >= 16
    assert domain.train.count == len(trained) >= 200
    assert any("left out of training" in caveat for caveat in domain.caveats)


def test_chats_with_tools_are_trained_on_whole_and_measured_by_turn(tmp_path):
    source = write(tmp_path / "d.jsonl", [chat(n, ends_with_call=n % 2) for n in range(40)])
    domain = prepare(tmp_path, source)
    written, original = pool_of(domain.train.path).train, pool_of(source.path, 0.4).train
    assert list(written) == list(original)
    items = pool_of(domain.validation.path).train
    assert len(items) == len({item.id for item in items}) == domain.validation.count
    for item in items:
        row, _, turn = item.id.partition(TURN)
        number = int(row.rpartition("-")[2]) - 1
        call = f'<tool_call>\n{{"name": "look", "arguments": {{"n": {number}}}}}\n</tool_call>'
        assert item.answer == (call if number % 2 or turn else f"It is there {number}")
        assert item.chat.tools[0]["function"]["name"] == "look"
    assert 0 < domain.prefix_tokens < min(len(item.token_ids) for item in items)
    assert domain.prompt_tokens.longest >= max(len(item.token_ids) for item in items)


@pytest.mark.parametrize(
    ("header", "answers"),
    [
        ("text,category", ("a", "b")),
        ("Sentence,Label", ("true", "false")),
        ("prompt,label", ("0", "1")),
        ("prompt,category", (None,)),
    ],
)
def test_a_class_is_the_answer_unless_it_only_describes_a_prompt(tmp_path, header, answers):
    file = tmp_path / "d.csv"
    lines = [f"Text {n},{answers[n % len(answers)] or 'math'}" for n in range(40)]
    file.write_text("\n".join([header, *lines]))
    domain = prepare(tmp_path, FileSource(path=str(file)))
    assert {record.answer for record in records(domain.train)} == set(answers)
    assert domain.has_answers == (None not in answers) == (domain.metric is not None)


def test_unknown_fields_are_named_by_an_override_that_also_applies_to_the_test_file(tmp_path):
    source = write(tmp_path / "d.jsonl", [{"de": f"Satz {n}", "en": "Yes"} for n in range(40)])
    with pytest.raises(ValueError, match=r"domain\.source\.prompt=FIELD domain\.source\.answer="):
        prepare(tmp_path, source)
    test = write(tmp_path / "t.jsonl", [{"de": f"Wort {n}", "en": "No"} for n in range(5)])
    named = FileSource(path=source.path, prompt="de", answer="en")
    assert [r.answer for r in records(prepare(tmp_path, named, test=test).test)] == ["No"] * 5


def test_rows_without_an_answer_are_trained_on_but_not_scored(tmp_path):
    rows = pairs(range(70)) + [{"question": f"Open {n}?"} for n in range(30)]
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", rows))
    assert all(r.answer for rows in (domain.validation, domain.test) for r in records(rows))
    assert domain.num_unanswered == sum(r.answer is None for r in records(domain.train)) > 0
    assert domain.caveats[0].startswith(f"{30 - domain.num_unanswered} held-out rows")


def test_references_that_the_metric_cannot_use_are_left_out_unless_they_are_most(tmp_path):
    rows = [{"question": f"Q{n}", "answer": str(n) if n % 5 else "unknown"} for n in range(100)]
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", rows), metric={"kind": "numeric"})
    assert all(record.answer.isdigit() for record in records(domain.validation))
    assert "left out" in domain.caveats[0]
    rows = [row | {"answer": "unknown"} for row in rows]
    with pytest.raises(ValueError, match=r"d\.jsonl: .*--metric"):
        prepare(tmp_path, write(tmp_path / "d.jsonl", rows), metric={"kind": "numeric"})


def test_a_large_file_is_capped_and_its_longest_prompt_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(domain_module, "MAX_ROWS", 10)
    rows = [*pairs(range(200)), {"question": "7" * 900, "answer": "long"}]
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", rows))
    assert domain.validation.count == domain.test.count == 10
    assert domain.prompt_tokens.p95 < 100 < 900 < domain.prompt_tokens.longest


def test_a_split_is_stored_until_its_rows_change(tmp_path, inputs, monkeypatch):
    def split():
        return split_domain(config, str(inputs / "base"), tmp_path / "data", None, is_trained=True)

    config = DomainConfig(source=write(tmp_path / "d.jsonl", pairs(range(60))))
    first = split()
    with monkeypatch.context() as patch:
        patch.setattr(domain_module, "read_records", pytest.fail)
        assert split() == first
    write(tmp_path / "d.jsonl", pairs(range(90)))
    assert split().train.count > first.train.count


@pytest.mark.parametrize("layout", ["files", "column"])
def test_one_dataset_gives_its_training_and_its_test_split(tmp_path, layout):
    (folder := tmp_path / "dataset").mkdir()
    splits = {"train": pairs(range(60)), "test": pairs(range(100, 120))}
    if layout == "files":
        for name, rows in splits.items():
            write(folder / f"{name}.jsonl", rows)
    else:
        write(folder / "all.jsonl", [r | {"split": name} for name in splits for r in splits[name]])
    expected = {name: {row["question"] for row in rows} for name, rows in splits.items()}
    source = FileSource(path=str(folder))
    domain = prepare(tmp_path, source, test=source)
    assert questions(domain.train) == expected["train"]
    assert questions(domain.validation) | questions(domain.test) == expected["test"]
    alone = prepare(tmp_path, source)
    sets = map(questions, (alone.train, alone.validation, alone.test))
    assert set().union(*sets) == expected["train"]


def test_an_answer_that_continues_a_prefill_is_not_trained_on_by_itself(tmp_path):
    rows = [row | {"prefill": "The class is "} for row in pairs(range(60))]
    source = write(tmp_path / "d.jsonl", rows)
    with pytest.raises(ValueError, match=r"d\.jsonl.*domain\.source\.ignore=\[prefill\]"):
        prepare(tmp_path, source)
    assert prepare(tmp_path, source.model_copy(update={"ignore": ("prefill",)})).has_answers
    for prefill in ("Let me see.\n<think>", "<think>\n\n</think>\n\n", "class_"):
        whole = write(tmp_path / "d.jsonl", [row | {"prefill": prefill} for row in rows])
        assert prepare(tmp_path, whole).has_answers
