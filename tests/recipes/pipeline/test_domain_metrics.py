"""The held-out turns with tool calls, and the user's own metric."""

import copy
import re
import sys

import pytest

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.answers.calls import text_with_calls
from megadistill.evaluate.matching import score_answer
from megadistill.recipes.checks.conversations.items import read_rows
from tests.helpers.chat_templates import chat_tokenizer
from tests.recipes.pipeline.test_domain import chat, pairs, prepare, write

METRICS = """
def ending(answer, reference, prompt, size=1): return "?" in prompt and answer[-size:] == reference[-size:]
def percent(answer, reference): return 100
def fragile(answer, reference): return int(answer[-1]) == int(reference[-1])
def unary(answer): return 1
"""


@pytest.mark.parametrize("family", ["qwen3", "llama3"])
def test_a_call_before_the_last_turn_is_scored(tmp_path, family):
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", map(chat, range(30))), family)
    rows = read_rows(domain.test.path)
    asked = [row for row in rows if row.messages[-1]["role"] == "user"]
    assert 2 * len(asked) == len(rows)
    for row in asked:
        number = row.messages[1]["content"].split()[1]
        answers = [f"[look(n={number})]", f"[drop(n={number})]", "It is there"]
        assert [score_answer(domain.metric, one, row.reference) for one in answers] == [1, 0, 0]


def test_a_named_metric_keeps_to_the_last_turn(tmp_path):
    source = write(tmp_path / "d.jsonl", map(chat, range(30)))
    domain = prepare(tmp_path, source, metric={"kind": "token_f1"})
    assert all(row.reference.startswith("It is") for row in read_rows(domain.test.path))


@pytest.mark.parametrize(
    "written",
    [
        '[TOOL_CALLS]look[ARGS]{"n": "7"}',
        '<|tool_call>call:look{n:<|"|>7<|"|>}<tool_call|>',
        '<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>commentary to=functions.look json<|message|>{"n": "7"}<|call|>',
    ],
)
def test_a_call_that_special_tokens_mark_survives_decoding(written):
    tokenizer = copy.deepcopy(chat_tokenizer("qwen3"))
    markers = re.findall(r"<[^<>]+>|\[\w+\]", written)
    tokenizer.add_tokens(markers, special_tokens=True)
    tokenizer.chat_template += "{% if false %}" + "".join(markers) + "{% endif %}"
    text = text_with_calls(tokenizer, [], tokenizer.encode(written, add_special_tokens=False))
    assert markers[0] not in text
    assert score_answer(MatchConfig(kind="tool_calls"), text, "[look(n='7')]") == 1


@pytest.fixture
def source(tmp_path, monkeypatch):
    (tmp_path / "own_metrics.py").write_text(METRICS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield write(tmp_path / "d.jsonl", pairs(range(40)))
    sys.modules.pop("own_metrics", None)


def test_a_function_is_imported_from_the_stored_metric(tmp_path, source):
    domain = prepare(tmp_path, source, metric={"kind": "own_metrics:ending", "kwargs": {"size": 2}})
    del sys.modules["own_metrics"]
    metric = MatchConfig.model_validate_json(domain.metric.model_dump_json())
    assert [score_answer(metric, one, ["a_1", "a_2"], "?") for one in ("b_2", "b2")] == [1, 0]


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("endin", "'ending'"),
        ("percent", "100"),
        ("fragile", "line 4.*\n.*return 0"),
        ("unary", "answer, reference"),
    ],
)
def test_a_faulty_function_fails_before_any_work(tmp_path, source, name, problem):
    with pytest.raises(ValueError, match=rf"domain\.metric\.import_path: .*{problem}"):
        prepare(tmp_path, source, metric={"kind": f"own_metrics:{name}"})


def test_a_released_metric_is_stored_as_before():
    assert MatchConfig(kind="token_f1").model_dump() == {"kind": "token_f1"}


@pytest.mark.parametrize(
    "answer",
    [
        "B. Copper conducts, unlike glass (C).",
        "(B) Copper, although many pick A.",
        "A. Wood insulates. B. Copper conducts. So I choose B.",
        "C. Glass. No, the answer is B.",
    ],
)
def test_a_distractor_does_not_replace_an_opening_choice(answer):
    prompt = "Which conducts?\nA. Wood\nB. Copper\nC. Glass"
    references = (f"The answer is {letter}." for letter in "ABC")
    scores = [score_answer(MatchConfig(kind="verdict"), answer, one, prompt) for one in references]
    assert scores == [0, 1, 0]
