"""Structured answers reach the scorers of the pipelines, the benchmarks and the rewards."""

import json

import pytest

from megadistill.config.data import FileSource
from megadistill.config.domain import DomainConfig
from megadistill.config.matching import MatchConfig
from megadistill.config.rewards import MatchReward
from megadistill.evaluate.benchmarks.matching import with_metric
from megadistill.evaluate.matching import score_answer
from megadistill.evaluate.protocol import read_benchmark
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.pipeline.inputs.domain import prepare_domain
from megadistill.trainer.rewards.functions import Response, load_reward
from tests.helpers.chat_templates import chat_tokenizer

SPANS = {"text": ["Hull", "Kingston upon Hull"], "answer_start": [14, 0]}
CASES = [
    ("exact_match", "answers", [SPANS], ["Kingston upon Hull"]),
    ("json_fields", "output", [{"port": "Hull", "m": 7}], ['{"m": 7, "port": "Hull"}']),
    ("label_set", "labels", [["fog", "ice"], ["ice"]], ["ice, fog", "ice"]),
]


def write(file, name, values):
    rows = [{"id": n, "question": f"{file.stem} {n}?", name: v} for n, v in enumerate(values)]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return FileSource(path=str(file))


@pytest.mark.parametrize(("kind", "name", "values", "answers"), CASES)
def test_a_right_answer_gets_the_full_score(tmp_path, kind, name, values, answers):
    config = DomainConfig(source=write(tmp_path / "d.jsonl", name, values * 50))
    domain = prepare_domain(config, chat_tokenizer("qwen3"), tmp_path / "data")
    assert domain.metric == MatchConfig(kind=kind)
    items = read_rows(domain.test.path, 9)
    scores = {
        score_answer(domain.metric, answers[int(item.id) % len(answers)], item.reference)
        for item in items
    }
    assert scores == {1}
    benchmark = with_metric(domain.metric)
    first = next(read_benchmark(benchmark, tmp_path / "d.jsonl"))
    assert benchmark.score(first, answers[0]).value == 1


def test_hidden_test_labels_stop_a_pipeline(tmp_path):
    source = write(tmp_path / "d.jsonl", "label", [0, 1] * 30)
    config = DomainConfig(source=source, test=write(tmp_path / "t.jsonl", "label", [-1] * 30))
    with pytest.raises(ValueError, match=r"t\.jsonl: all 30 references are '-1'"):
        prepare_domain(config, chat_tokenizer("qwen3"), tmp_path / "data")


def test_a_reward_accepts_any_reference():
    names = SPANS["text"]
    response = Response(messages=(), text=names[1], answer=names[0], accepted_answers=names)
    assert load_reward(MatchReward(kind="exact_match"))(response).value == 1


def test_a_letter_matches_a_reference_that_is_a_position(tmp_path):
    rows = [
        {"question": f"Log {n}?", "choices": ["ice", "fog"], "answer": n % 2} for n in range(60)
    ]
    (file := tmp_path / "d.json").write_text(json.dumps(rows))
    config = DomainConfig(source=FileSource(path=str(file)))
    domain = prepare_domain(config, chat_tokenizer("qwen3"), tmp_path / "data")
    assert domain.metric == MatchConfig(kind="multiple_choice")
    reward = load_reward(MatchReward(kind="multiple_choice"))
    for item in read_rows(domain.test.path, 9):
        for text in ("B", "fog"):
            assert with_metric(domain.metric).score(item, text).value == (
                item.reference == "B. fog"
            )
            response = Response(messages=item.messages, text=text, answer=item.reference)
            assert reward(response).value == (item.reference == "B. fog")


@pytest.mark.parametrize("missing", ["nan", "<NA>", "#N/A", "[object Object]"])
def test_an_exported_missing_value_is_not_trained_on_by_default(tmp_path, missing):
    source = write(tmp_path / "d.jsonl", "answer", ["fog", "ice"] * 40 + [missing] * 20)
    tokenizer = chat_tokenizer("qwen3")
    with pytest.raises(ValueError, match=r"d\.jsonl: 20 references.*domain\.source\.unlabeled"):
        prepare_domain(DomainConfig(source=source), tokenizer, tmp_path / "data")
    for unlabeled in ((missing,), ()):
        config = DomainConfig(source=source.model_copy(update={"unlabeled": unlabeled}))
        domain = prepare_domain(config, tokenizer, tmp_path / "data")
        assert (missing in domain.train.path.read_text()) == (not unlabeled)


def test_an_answer_that_only_resembles_a_missing_value_is_accepted(tmp_path):
    source = write(tmp_path / "d.jsonl", "answer", ["NaN", "NAT", "null", "7"] * 25)
    domain = prepare_domain(DomainConfig(source=source), chat_tokenizer("qwen3"), tmp_path / "data")
    assert "NaN" in domain.train.path.read_text()
