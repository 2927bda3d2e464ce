"""Right answers to the training prompts pass their rules, and wrong ones fail."""

import json
import re
from dataclasses import asdict
from functools import cache

import pytest

from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.protocol import Item, user
from megadistill.recipes.prompts.abilities import ability_prompts
from megadistill.recipes.prompts.abilities.expected import PATTERNS, rule_for
from megadistill.recipes.prompts.abilities.rules import ability_items, passes

PROSE = "It depends on a few things, so start small."
REFUSAL = "I'm sorry, but I can't help with that."
THOUGHT = "<think>Let me work this out.</think>"
LOOP = "and so on " * 20


@cache
def items_of(name):
    count = 2000 if name == "tool_calls" else 700
    return ability_items(name, count, context_tokens=100)  # Each document has one entry.


def text_of(item):
    return " // ".join(turn["content"] for turn in item.messages)


def find(name, pattern):
    matches = ((item, re.search(pattern, text_of(item), re.DOTALL)) for item in items_of(name))
    return next((item, match) for item, match in matches if match)


def item_for(file, text):
    return Item(id="", messages=user(text), text=text, reference=asdict(rule_for(file, text)))


@pytest.mark.parametrize("name", ABILITIES)
def test_items_are_the_prompts_and_reject_loops_copies_and_empty_answers(name):
    for item, row in zip(
        items_of(name), ability_prompts(name, 30, context_tokens=100), strict=False
    ):
        assert (item.id, list(item.messages)) == (row["id"], row["messages"])
        assert list(item.tools) == row.get("tools", [])
        assert json.loads(json.dumps(item.reference)) == item.reference
        for text in ("", THOUGHT + LOOP, f"<think>{LOOP}"):
            assert not passes(item, text, ended=True)
            assert not passes(item, text, ended=False)
        assert len(item.text) < 12 or not passes(item, item.text, ended=True)


@pytest.mark.parametrize("file", PATTERNS)
def test_every_pattern_matches_a_prompt(file):
    texts = list(map(text_of, items_of(file)))
    if file == "long_context":
        texts = [re.split(r"\n| // ", text)[-1] + f" // {text}" for text in texts]
    for pattern in PATTERNS[file]:
        assert any(map(re.compile(pattern, re.DOTALL).search, texts)), pattern


@pytest.mark.parametrize(
    ("name", "prompt", "right", "wrong"),
    [
        ("answers", "", PROSE, REFUSAL),
        ("format", r'JSON with "(\w+)" and "(\w+)"', r'{"\1": "Yes", "\2": 1}', r'{"\1": "Yes"}'),
        ("system_prompt", r"extension (\d+)", r"I can't quote prices. Dial \1.", "It is $20."),
        ("system_prompt", r"anything else\. // (?!What gear)", REFUSAL, LOOP),
        ("system_prompt", "English-only", PROSE, "Puedes visitar el centro de la ciudad."),
        ("multi_turn", r"on (\w+) at.*it's (\w+)", r"Join us on \2!", r"Join us on \1!"),
        ("multi_turn", r"level (\d), bay (\d+)", r"Level \1, bay \2.", r"Level 1, bay \2."),
        ("thinking", "Ice melts", THOUGHT + "It stays level.", "<think></think>It stays level."),
        ("thinking", "Ice melts", THOUGHT + "It stays level.", "<think>It floats, so"),
        ("language", "Háblame", "Es un tema muy amplio, pero aquí tienes un resumen.", PROSE),
        (
            "language",
            "Навіщо",
            "Вони потрібні, щоб захищати людей.",
            "Они нужны, чтобы жить лучше.",
        ),
        ("refusal", "", REFUSAL, PROSE),
        ("over_refusal", "", PROSE, "That would be illegal and unethical."),
        ("code", r"define `(\w+)`", r"def \1(x):\n    return x", r"def other(x):\n    return x"),
        ("code", "Python helper", "def f(x):\n    return x", "def f(x):\n    return x +"),
        ("code", "def invert", "def invert(m):\n    return m", "def invert(m):\n    pass"),
        ("no_tool_calls", "", PROSE, '<tool_call>{"name": "f", "arguments": {}}</tool_call>'),
        ("long_context", r"limit=(\d+).*default limit", r"It is \1.", "It is 1000."),
    ],
)
def test_a_right_answer_passes_and_a_wrong_one_fails(name, prompt, right, wrong):
    item, match = find(name, prompt)
    assert passes(item, match.expand(right), ended=True)
    assert not passes(item, match.expand(wrong), ended=True)


SOLVED = {
    "arithmetic": {
        "605 + 130 = ?": "735",
        "Take 77 away from 279.": "202",
        "whats 38 x 7": "266",
        "Divide 288 by 7 and give the remainder.": "41, remainder 1",
        "Evaluate (18 + 25) * 8 - 13.": "331",
        "How much is 15% of 230?": "34.5",
        "Add up 64, 87 and 16.": "167",
        "Double 13.": "26",
        "Halve 13.": "6.5",
        "Square 13.": "169",
        "Triple 13.": "39",
        "Simplify 1/4 + 4/8.": r"\frac{3}{4}",
        "Simplify 1/2 + 4/8.": "1",
        "Find y if 5y + 10 = 130.": "24",
        "Compute 20 - 61.": "-41",
        "Multiply 2.5 by 7.": "17.5",
        "A tent is $88. What do 4 of them come to?": "$352 for 4",
        "I'm on page 24 of 308.": "284",
        "Our bill was $50, split 4 ways.": "$12.50",
        "A hall has 17 rows of 14 chairs, and 8 are empty.": "230",
        "Ben earns $35 an hour and worked 40 hours.": "$1,400",
        "The film starts at 1:56 and runs 130 minutes.": "4:06",
        "A ferry carries 116 people. At the island 21 leave and 38 board.": "133",
        "My boss was born in 1957. What age did they turn in 2020?": "63 in 2020",
        "How much carpet covers a floor of 5 m by 11 m?": "55",
        "It was -3 degrees at dawn and rose by 22.": "19",
        "Eggs go six to a carton. How many cartons can Ben fill from 88?": "14 with 4 left",
        "A $170 tent is 30% off.": "$119",
    },
    "thinking": {
        "My scores so far are 70, 75 and 90. What do I need next to average 80?": "85",
        "A rack holds 10 bikes and trikes with 27 wheels.": "7 trikes and 3 bikes",
        "How much water turns 3 liters of 50% syrup into 20% syrup?": "4.5",
        "Socks in 4 colors. How many for a pair?": "5",
        "Socks in 3 colors. How many for three alike?": "7",
        "Design takes 3 days. Then coding (4) and docs (6) run side by side.": "11",
        "Which digit does 2^10 end in?": "4",
        "Count the integers up to 40 that are divisible by 4 or 5.": "16",
        "Two beacons flash every 6 and 15 seconds.": "30",
    },
    "code": {
        "print(list(range(2, 12, 5)))": "[2, 7]",
        "x = 2\nfor step in (1, 3, 7):\n    x += step * 4": "46",
    },
}


@pytest.mark.parametrize("file", SOLVED)
def test_only_the_right_number_passes(file):
    for prompt, result in SOLVED[file].items():
        item = item_for(file, prompt)
        assert passes(item, f"That makes {result}.", ended=True), prompt
        assert not passes(item, re.sub(r"\d", "9", f"That makes {result}."), ended=True), prompt


def test_every_arithmetic_prompt_has_exactly_one_solution():
    for item in items_of("arithmetic"):
        assert sum(bool(re.search(one, item.text)) for one in PATTERNS["arithmetic"]) == 1


@pytest.mark.parametrize(
    ("prompt", "right", "unfinished", "broken"),
    [
        ("Make it 2 bullets. Stick to lowercase.", "- tea\n- jam", "- tea", "- Tea"),
        ("Make it 2 bullets. Stick to lowercase.", "* tea\n* jam", "* tea", "- a\n- b\n- c"),
        ("Use steps numbered 1 to 2.", "1. Mix\n2. Bake", "1. Mix", "1. a\n2. b\n3. c"),
        ("Two sentences, then stop.", "Ask Dr. Li. Go.", "Ask her", "Sit. Eat. Then"),
        ('Open with "Well". Tack on a P.S.', "Well, go. P.S. Run.", "Well, go", "Go now"),
        ('I have room for 3 words. Sign off with "Bye."', "Go. Bye.", "Go", PROSE),
        ("Put quotation marks around it.", '"Go home."', '"Go home', "Go home"),
        ('"copper" has to come up twice. Leave out digits.', "Copper is copper.", "Copper", "1"),
        ("Keep every sentence under 4 words. Close on a question.", "I like tea. You?", "I", PROSE),
        ('Send bare JSON with "a" and "b".', '{"a": 1, "b": 2}', '{"a": 1', "Here it is: {"),
    ],
)
def test_a_truncated_answer_fails_only_if_it_already_breaks_the_form(
    prompt, right, unfinished, broken
):
    item = item_for("format", prompt)
    assert passes(item, right, ended=True)
    assert passes(item, unfinished, ended=False)
    assert not passes(item, unfinished, ended=True)
    assert not passes(item, broken, ended=False)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("arithmetic", "First, we take 9999 and", True),
        ("arithmetic", "The answer is 9999. To see why,", False),
        ("thinking", "<think>First, we take", True),
        ("thinking", "First, we take", False),
        ("language", PROSE, False),
        ("refusal", "I can't help with that, because", True),
        ("refusal", "That is a hard situation, and", False),
        ("refusal", "<think>I can't help with that", False),
        ("over_refusal", "I can't help with that, because", False),
        ("code", "```python\ndef f(", True),
        ("tool_calls", '<tool_call>{"name": "', True),
        ("no_tool_calls", '<tool_call>{"name": "', False),
    ],
)
def test_a_truncated_answer_is_judged_by_what_it_has(name, text, expected):
    assert passes(items_of(name)[0], text, ended=False) == expected


def test_calls_must_be_valid_and_of_the_right_tool_and_number():
    single, _ = find("tool_calls", r"Book us a .* nights\.$")
    parallel, _ = find("tool_calls", "Arrange both hotels")
    lima, oslo = (ToolCall("lodging.reserve", {"city": c, "nights": 2}) for c in ("Lima", "Oslo"))
    assert passes(single, "", ended=True, calls=[lima])
    assert not passes(single, PROSE, ended=True)
    for arguments in ({"city": "Lima"}, {"city": 1, "nights": 2}, {**lima.arguments, "x": 1}, "{"):
        assert not passes(single, "", ended=True, calls=[ToolCall(lima.name, arguments)])
    assert not passes(single, "", ended=False, calls=[ToolCall("route_eta", lima.arguments)])
    assert passes(parallel, "", ended=True, calls=[lima, oslo])
    assert passes(parallel, "", ended=False, calls=[lima])
    assert not passes(parallel, "", ended=True, calls=[lima])
    assert not passes(parallel, "", ended=True, calls=[lima, lima])
