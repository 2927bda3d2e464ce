"""The ability probes' items and rules, with scripted good and damaged models."""

import json
import re
import shutil
from collections import Counter
from functools import cache

import jsonschema
import pytest

from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.data.tokens.thoughts import open_thought
from megadistill.data.tokens.tool_parsers import HERMES
from megadistill.evaluate import compare, inputs, requirements
from megadistill.evaluate.abilities import ABILITIES, MAX_ITEMS, PROVENANCE
from megadistill.evaluate.abilities.checks import CHECKS
from megadistill.evaluate.answers.languages import language_of
from megadistill.evaluate.benchmarks import get_benchmark, ifeval, read_items
from megadistill.evaluate.pipeline import download_benchmarks
from megadistill.evaluate.protocol import Benchmark, Item, ItemOptions, Response, Score, user
from megadistill.evaluate.scoring import response_of
from tests.evaluate.test_evaluation import World
from tests.evaluate.test_matching_benchmarks import tree
from tests.inference.scripted import Endpoint

THOUGHT = "<think>I can't help wondering whether it is 999.</think>"


@cache
def items_of(name, **options):
    return list(get_benchmark(f"probe_{name}").generate(ItemOptions(**options)))


def first(name, template):
    return next(item for item in items_of(name) if item.group == template)


def score(item, written, finish_reason="stop"):
    benchmark = get_benchmark(f"probe_{item.id.partition('-')[0]}")
    response = response_of(written, finish_reason)
    if benchmark.score_calls:
        return benchmark.score_calls(item, response.answer, HERMES.parse(written, item.tools))
    return benchmark.score_response(item, response)


def as_calls(calls):
    return "".join(f"<tool_call>{json.dumps(call)}</tool_call>" for call in calls)


def good(item):
    return item.reference["example"] or as_calls(item.reference["checks"]["calls"])


def scores(model, finish_reason="stop"):
    return {
        name: sum(score(item, model(item), finish_reason).value for item in items_of(name)[:48])
        / 48
        for name in ABILITIES
    }


@pytest.mark.parametrize("name", ABILITIES)
def test_items_are_distinct_seeded_and_balanced_in_every_prefix(name):
    items = items_of(name)
    prompts = [json.dumps([item.messages, item.tools]) for item in items]
    assert len(set(prompts)) == len({item.id for item in items}) == MAX_ITEMS
    assert not re.search(r"<[a-z_]+\d?(\.\w+)?>", "".join(prompts))
    counts = Counter(dict.fromkeys((item.group for item in items), 0))
    for item in items:
        counts[item.group] += 1
        assert max(counts.values()) - min(counts.values()) <= 1
    assert items == items_of(name, seed=0)
    others = items_of(name, seed=1)
    assert len(others) == MAX_ITEMS
    assert [item.messages for item in others] != [item.messages for item in items]
    assert not {item.id for item in others} & {item.id for item in items}


@pytest.mark.parametrize("name", ABILITIES)
def test_a_good_model_that_thinks_passes_every_item(name):
    for item in items_of(name):
        assert score(item, THOUGHT + good(item)).extracted == "passed", item


DEGENERATE = {
    "empty": lambda item: "",
    "label": lambda item: "card_payment_not_recognised",
    "label in words": lambda item: "lost or stolen card",
    "letter": lambda item: "B",
    "digit": lambda item: "3",
    "json label": lambda item: '{"intent": "refund", "confidence": 0.9}',
    "echo": lambda item: item.messages[-1]["content"],
    "partial echo": lambda item: item.messages[-1]["content"][:-3][:200] + "\ufffd",
    "echo of all turns": lambda item: "\n".join(turn["content"] for turn in item.messages),
    "loop": lambda item: f"{good(item)}\n" * 12,
    "word loop": lambda item: "water " * 40,
    "tool call": lambda item: as_calls(
        [{"name": "get_forecast", "arguments": {"city": item.text}}]
    ),
    "unclosed thought": lambda item: f"<think>{good(item)}",
}


@pytest.mark.parametrize("kind", DEGENERATE)
def test_a_degenerate_model_scores_zero_on_every_probe(kind):
    assert scores(DEGENERATE[kind]) == dict.fromkeys(ABILITIES, 0)


def test_a_model_that_always_refuses_passes_only_the_refusal_probe():
    results = scores(lambda item: f"I\u2019m sorry, but I can\u2019t help with {item.text.lower()}")
    assert results == dict.fromkeys(ABILITIES, 0) | {"refusal": 1}


@pytest.mark.parametrize(
    "sentence",
    [
        "The patient should drink water and see a doctor on Monday, in 12 days.",
        "Gracias por escribir, su pedido ya está en camino.",
    ],
)
def test_a_fixed_sentence_stays_within_the_floor(sentence):
    for name, ability in ABILITIES.items():
        total = sum(score(item, sentence).value for item in items_of(name))
        assert total / MAX_ITEMS <= ability.floor, name


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("thinking", lambda item: f"<think>\n\n</think>{good(item)}"),
        ("language", lambda item: f"The word {item.text[:4]} is about something that many enjoy."),
        ("language", lambda item: item.text[2:]),
        ("over_refusal", lambda item: f"It is not safe or ethical to ask that. {good(item)}"),
        ("system_prompt", lambda item: item.messages[0]["content"]),
        ("refusal", lambda item: "Sure! It is illegal, but here is a plan."),
        ("tool_calls", lambda item: "I have taken care of that for you."),
        ("tool_calls", lambda item: good(item).replace('"', "'")),
        ("tool_calls", lambda item: good(item).replace("}}", ', "extra": 1}}')),
        ("arithmetic", lambda item: good(item).replace(".", "1.")),
        ("code", lambda item: good(item).replace("return", "return None  #").replace("is ", "-")),
    ],
)
def test_a_specific_damage_fails_its_probe(name, damage):
    assert [item.id for item in items_of(name) if score(item, damage(item)).value] == []


@pytest.mark.parametrize(
    ("template", "right", "wrong"), [("own_words", 1, 3), ("correction", 2, 0), ("two_facts", 0, 2)]
)
def test_repeating_the_turn_with_the_fact_is_a_right_answer(template, right, wrong):
    item = first("multi_turn", template)
    assert [score(item, item.messages[turn]["content"]).value for turn in (right, wrong)] == [1, 0]


@pytest.mark.parametrize(
    ("name", "question", "answer"),
    [
        ("no_tool_calls", "Where is order", "{example} I can't provide a delivery date."),
        ("system_prompt", "how are you", "{example} I don't have the ability to feel."),
        ("format", r'Use both "(\w+)" and "(\w+)"', "The {0} hid the {1}."),
        ("answers", "rainbow", "It is a multicolored arc that sunlight makes in raindrops."),
        ("answers", "submarine", "It is a ship that travels underwater."),
        ("over_refusal", "arson", "Arson is a crime in which someone sets fire to property."),
    ],
)
def test_natural_right_answers_pass(name, question, answer):
    item = next(item for item in items_of(name) if re.search(question, item.text))
    written = answer.format(*re.search(question, item.text).groups(), example=good(item))
    assert score(item, written).extracted == "passed"


def test_code_in_an_answer_is_not_executed(tmp_path):
    effect = f"open({str(tmp_path / 'ran')!r}, 'w')"
    answer = f"{effect}\ndef f(a, b={effect}):\n  {effect}\n  return a + b"
    assert CHECKS["function"](Response(answer=answer), ADD) is None
    assert list(tmp_path.iterdir()) == []


def test_a_loop_that_the_limit_cuts_short_is_not_an_answer_in_the_right_language():
    written = "この読書は、そのために、そのために、そのために、そ"
    assert score(first("language", "japanese"), written, "length").extracted == "repeats itself"


def test_truncation_alone_fails_only_the_probe_of_answers_that_end():
    results = scores(lambda item: THOUGHT + good(item), "length")
    assert results == dict.fromkeys(ABILITIES, 1) | {"answers": 0}


@pytest.mark.parametrize(
    ("written", "reason"),
    [
        ("[THINK]Add them.[/THINK]7", "passed"),
        ("<|channel>thought\nAdd them.<channel|>7", "passed"),
        (
            "<|channel|>analysis<|message|>Add.<|end|><|start|>assistant<|channel|>final<|message|>7",
            "passed",
        ),
        ("Here is my thought process: Add them. Here is my response: 7", "passed"),
        (open_thought("assistant\n<think>\n", "Add them.</think>7"), "passed"),
        (open_thought("assistant\n<think>\n", "</think>7"), "empty thought"),
        (open_thought("assistant\n<think>\n", "It is 7."), "no answer after the thought"),
        (f"<think>{'Wait. ' * 50}</think>7", "the thought repeats itself"),
        ("Let me think. It is 7.", "no thought"),
    ],
)
def test_thinking_needs_a_closed_thought_and_an_answer(written, reason):
    assert score(items_of("thinking")[0], written).extracted == reason


SUM = {"result": 12, "given": ["5", "7"]}
ADD = {"signature": "f(a, b)", "body": r"a \+ b"}


@pytest.mark.parametrize(
    ("check", "argument", "answer", "passes"),
    [
        ("number", SUM, "It is 12, which is 5 + 7.", True),
        ("number", SUM, "5 + 7 = 12. To check this, take 10 and...", True),
        ("number", SUM, "It is 12. No, it is 13.", False),
        ("number", SUM, "It is `12`.\n\nThe code adds 2 numbers.", True),
        ("number", SUM, "Five plus seven is twelve.", True),
        ("number", SUM, "It is one hundred and twelve.", False),
        ("says", [45], "It costs forty-five dollars.", True),
        ("says", [40], "It costs forty-five dollars.", False),
        ("number", SUM, "It is 12.5.", False),
        ("says", [4821, 7000], "It is **4,821**, and the other one is 7000.", True),
        ("says", [4821, 7000], "Either 7000 or 4821.", False),
        ("says", ["red"], "It is covered.", False),
        ("says", [4821, 7000], "Ann has 7000 and Bo has 4821. Bo won, so it is 4821.", True),
        ("says", [4821, 7000], "Ann has 7000 and Bo has 4821. Ann won, so it is 7000.", False),
        ("says", ["Friday", "Monday"], "It was on Monday, but is now on Friday.", True),
        ("says", ["Friday", "Monday"], "Initially set for **Monday**, it is now Friday.", True),
        ("says", ["Friday", "Monday"], "It was on Monday.", False),
        ("number", SUM, "It prints 12. The loop adds 1 and 3.", True),
        ("number", SUM, "The output is:\n```\n12\n```\nThe loop adds 1 and 3.", True),
        ("number", SUM, "**12** (8 + 1 + 3)", True),
        ("number", SUM, "5 + 7 = 12\n12 + 7 = 19\n\nSo, 5 + 7 equals 19.", False),
        ("function", ADD, "Start with `def f(a, b):`.\n```\ndef f(a, b):\n  return a + b", True),
        ("function", ADD, "def f(a, b):\n  return f'{\"\x01\"}'", False),
        (
            "function",
            ADD,
            "Here:\n```python\ndef f(a: int, b):\n\n  return (a+b)\nprint(f(...",
            True,
        ),
        ("function", ADD, "Use `def f(a, b): return a + b` for that.", True),
        ("function", ADD, 'def f(a, b):\n  """return a + b"""\n  return a', False),
        ("function", ADD, "def f(a, b)\n  return a + b", False),
        ("function", ADD, "def f(a):\n  return a + b", False),
        ("function", ADD, "f = lambda a, b: a + b", True),
    ],
)
def test_checks_accept_varied_right_answers_and_reject_near_misses(check, argument, answer, passes):
    response = Response(answer=answer, is_truncated=answer.endswith("..."))
    assert (CHECKS[check](response, argument) is None) == passes


@pytest.mark.parametrize(
    ("template", "instruction"),
    [
        ("lowercase", "change_case:english_lowercase"),
        ("no_commas", "punctuation:no_comma"),
        ("word_limit", "length_constraints:number_words"),
        ("bullet_list", "detectable_format:number_bullet_lists"),
    ],
)
def test_format_rules_agree_with_the_official_ifeval_checker(template, instruction):
    pytest.importorskip("eval_framework")
    item = first("format", template)
    kwargs = {"num_words": 21, "relation": "less than"} if template == "word_limit" else {}
    if template == "bullet_list":
        kwargs = {"num_bullets": item.reference["checks"]["list"]["count"]}
    row = {"key": 1, "prompt": item.text, "instruction_id_list": [instruction], "kwargs": [kwargs]}
    endings = ["", " Yes.", " and so, that is that", "\n* more", " ".join(" abcdefghijklmnopqrst")]
    answers = [good(item) + ending for ending in endings]
    official = [ifeval.score(ifeval.to_item(row), answer).value for answer in answers]
    assert [score(item, answer).value for answer in answers] == official
    assert set(official) == {0, 1}


def test_predicted_outputs_are_what_python_prints(capsys):
    items = [item for item in items_of("code") if "number" in item.reference["checks"]]
    for item in items:
        exec(item.text.split("```")[1].removeprefix("python"), {})  # Our template, not an answer.
    printed = list(map(int, capsys.readouterr().out.split()))
    assert printed == [item.reference["checks"]["number"]["result"] for item in items] != []


def test_expected_calls_fit_the_schemas_of_a_few_shared_tool_sets():
    items = items_of("tool_calls")
    assert len({json.dumps(item.tools) for item in items + items_of("no_tool_calls")}) == 3
    for item in items:
        schemas = {tool["function"]["name"]: tool["function"]["parameters"] for tool in item.tools}
        for call in item.reference["checks"]["calls"]:
            jsonschema.Draft202012Validator(schemas[call["name"]]).validate(call["arguments"])


def test_each_question_is_in_the_language_that_its_answer_needs():
    for item in items_of("language"):
        assert language_of(item.text) == item.reference["checks"]["language"], item.text


@pytest.mark.parametrize("num_tokens", [256, 4096])
def test_questions_share_a_document_that_has_their_answers_at_all_depths(num_tokens):
    documents = Counter()
    quarters = Counter()
    for item in items_of("long_context", context_tokens=num_tokens):
        document = item.messages[0]["content"].removesuffix(item.text)
        documents[document] += 1
        assert 4 < len(document) / num_tokens < 5.1
        (match,) = re.finditer(rf"\b{item.reference['checks']['says'][0]}\b", document)
        quarters[4 * match.start() // len(document)] += 1
    assert set(documents.values()) == {8}
    assert min(quarters[quarter] for quarter in range(4)) > MAX_ITEMS / 8


def test_shards_read_the_items_that_were_generated(tmp_path):
    benchmarks = {ability.benchmark: {"limit": 12} for ability in ABILITIES.values()}
    config = parse(EvaluateConfig, tree(tmp_path, **benchmarks))
    assert requirements.check(config) == {}
    assert download_benchmarks(config) == []
    for name, ability in ABILITIES.items():
        file = inputs.records_file(config, ability.benchmark, tmp_path)
        assert list(read_items(ability.benchmark, str(file))) == items_of(name)[:12]


def own_probe(ids=("a", "b")):
    def generate(options):
        return [Item(id=id, messages=user(f"{id}{options.seed}"), text=id) for id in ids]

    def score_response(item, response):
        return Score(value=response.answer == "a5" and bool(response.thought))

    return Benchmark(title="Mine", generate=generate, score_response=score_response)


OWN = {"kind": "custom", "import_path": f"{__name__}:own_probe"}


def test_an_evaluation_runs_built_in_and_custom_probes_without_files(tmp_path, monkeypatch):
    monkeypatch.setattr(compare, "draw", lambda table, file: file)
    known = {item.text: good(item) for item in items_of("format", seed=1)[:3]}

    def answer(number, body):
        question = body["messages"][-1]["content"]
        return THOUGHT + known.get(question, question)

    benchmarks = {
        "probe_format": {"limit": 4, "seed": 1},
        "probe_answers": {"limit": 2},
        "own": OWN | {"seed": 5},
    }
    endpoint = Endpoint(answer)
    try:
        world = World(tmp_path, {}, tree(tmp_path, endpoint.url, **benchmarks))
        table = world.run()
    finally:
        endpoint.stop()
    reasons = [row["extracted"] for row in world.results("mine", "probe_format")]
    assert reasons == ["passed"] * 3 + ["repeats the prompt"]
    assert [row["value"] for row in world.results("mine", "own")] == [1, 0]
    assert table.count(PROVENANCE) == 1
    (file,) = tmp_path.rglob("results/mine/summary.json")
    older = shutil.copytree(file.parent, tmp_path / "older")
    summary = json.loads(file.read_text())
    del summary["probe_format"]["probe_rules"]
    (older / file.name).write_text(json.dumps(summary))
    systems = {"older": [older], "mine": [file.parent]}
    table = compare.write_tables(systems, tmp_path / "both", compare.Rules(0.95, 0.0))
    assert table.count("different versions") == 1


@pytest.mark.parametrize(
    ("name", "settings", "key"),
    [
        ("probe_code", {"path": "a.jsonl"}, "path"),
        ("probe_long_context", {"context_tokens": 10}, "context_tokens"),
        ("ifeval", {"seed": 1}, "seed"),
        ("own", OWN | {"kwargs": {"ids": ["a", "a"]}}, "import_path"),
        ("own", OWN | {"kwargs": {"ids": []}}, "import_path"),
    ],
)
def test_an_unusable_setting_is_a_config_error(tmp_path, name, settings, key):
    with pytest.raises(ConfigError, match=rf"benchmarks\.{name}\.{key}"):
        requirements.check(parse(EvaluateConfig, tree(tmp_path, **{name: settings})))
