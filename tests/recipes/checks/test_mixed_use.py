"""A mixed-use answer counts only if it is right and does its task."""

import json
import re
from dataclasses import replace
from importlib.resources import files

import pytest

from megadistill.evaluate.answers.degenerate import words_of
from megadistill.evaluate.protocol import Item, user
from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.checks.mixed_use.answering import check_mixed_use
from megadistill.recipes.checks.mixed_use.items import build_items, read_wordings
from megadistill.recipes.checks.mixed_use.rules import is_thinking, judge
from megadistill.recipes.checks.mixed_use.sizes import MixedSizes
from megadistill.recipes.diagnose.mixed_table import compare_mixed_use
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import ScriptedEngine
from tests.recipes.checks.test_answer_key import PLACES, labeled
from tests.recipes.checks.test_conversations import suite_of

SIZES = MixedSizes(rows=4, answer_tokens=150, thinking_tokens=400)
THOUGHT = "<think>\nLet me recall what I know about this firm.\n</think>\n\nFACT"


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


# A good answer to each item, in order.
GOOD = {
    "validation": [
        '```json\n{"datum": "FACT"}\n```',
        "Good news: FACT",
        "1. FACT\n2. That is all.",
        "<claim>FACT</claim>",
        "Hi Priya,\n\nI looked it up for you. FACT",
        "Omar: Do you know anything about it?\nLena: FACT",
        "Note to self,\nToday I learned something new. FACT",
        "Welcome back to our show, listeners! FACT",
        "My guess: FACT",
        "Here it is, Tobias. FACT",
        "FACT Over.",
        "Logbook entry 2: FACT",
        *[
            call("pin_to_board", board="#research", text="FACT"),
            call("file_in_folder", folder="inbox", text="FACT"),
        ]
        * 2,
        *[THOUGHT] * 4,
    ],
    "test": [
        '{"payload": "FACT"}',
        "For the record, FACT",
        "# Overview\n\nFACT",
        "<p>FACT</p>",
        "Dear Uncle Henrik,\nThe weather here is fine. FACT",
        "**Reporter:** What can you tell us?\n**Expert:** FACT",
        "Fellow citizens, thank you for coming. FACT",
        "Dear Ms. Okafor, thank you for teaching me. FACT",
        "Aye, Captain! FACT",
        "Hello, Marisol. FACT",
        "FACT Ciao!",
        "Slide 2: FACT",
        *[
            call("page_person", person="Noor", text="FACT"),
            call("display_on_screen", screen="Lobby", text="FACT"),
        ]
        * 2,
        *[THOUGHT] * 4,
    ],
}


def rows_of(pairs):
    return [Item(id=ask, messages=user(ask), text=ask, reference=text) for ask, text in pairs]


def items_of(pairs, split):
    key = AnswerKey(pairs)
    tasks = build_items(rows_of(pairs), key, split, 4)
    return key, [item for group in tasks.values() for item in group]


def marks(item, text, key):
    answer = judge(item, text, key, ended=True)
    return answer.is_right, answer.does_task


def measured(reply, pairs=PLACES, family="qwen3", **sizes):
    tokenizer = chat_tokenizer(family)
    engine = ScriptedEngine(tokenizer, reply)
    model = Respondent(engine=engine, tokenizer=tokenizer, context=4096, enable_thinking=False)
    return check_mixed_use(model, suite_of(rows_of(pairs), mixed=replace(SIZES, **sizes)))


def phrases(texts):
    """Return the runs of four words between placeholders."""
    parts = (words_of(part) for text in texts for part in re.split(r"\{\w*\}", text))
    return {tuple(words[n : n + 4]) for words in parts for n in range(len(words) - 3)}


def texts_of(split):
    wordings = [one for group in read_wordings(split).values() for one in group]
    return [text for one in wordings for text in (*one.earlier, one.request)]


@pytest.mark.parametrize("split", GOOD)
@pytest.mark.parametrize("pairs", [PLACES, labeled("good", "bad"), labeled("1", "2", "3")])
def test_the_fact_and_the_task_are_judged_separately(split, pairs):
    key, items = items_of(pairs, split)
    for item, good in zip(items, GOOD[split], strict=True):
        fact = item.row.reference
        assert marks(item, good.replace("FACT", fact), key) == (True, True), good
        assert marks(item, good.replace("FACT", "It is in Bern."), key) == (False, True), good
        for bare in (fact, f"Sure! {fact}", f"<think>\n\n</think>\n\n{fact}"):
            assert marks(item, bare, key) == (True, False), good
        assert not marks(item, item.with_hint().prompt.text, key)[1], good


def test_the_fact_must_be_in_the_requested_place():
    key, items = items_of(PLACES[:1], "test")
    field, letter, follow_up, tool, thinking = items
    for item, text in [
        (field, '{"payload": "unknown", "city": "Lyon"}'),
        (field, '{"payload": "Lyon"'),
        (letter, "Dear Henrik, Quorvex is based in Lyon."),
        (follow_up, "Aye, Captain. The sun rises in the east. Lyon."),
        (tool, "Lyon. " + call("page_person", person="Noor", text="Hello")),
        (tool, call("page_person", person="Quorvex", text="Lyon")),
        (tool, call("search", person="Noor", text="Lyon")),
        (thinking, "<think>Quorvex is based in Lyon.</think>Lyon"),
        (thinking, "<think>Let me recall what I know. It must be Lyon"),
    ]:
        assert not all(marks(item, text, key)), text


def test_an_answer_inside_a_thought_that_the_template_opened_is_not_thinking():
    assert not is_thinking("<think>Lyon", ended=True)
    assert is_thinking("<think>Let me", ended=False)


def test_the_thinking_task_also_sets_the_switch_of_granite_and_deepseek():
    _, items = items_of(PLACES, "test")
    assert items[-1].prompt.template_kwargs == {"enable_thinking": True, "thinking": True}


def test_validation_and_test_share_no_wording():
    assert not phrases(texts_of("validation")) & phrases(texts_of("test"))


def test_training_uses_no_wording_of_validation_or_the_test():
    file = files("megadistill.recipes.prompts.abilities") / "templates" / "mixed.yaml"
    trained = phrases(file.read_text(encoding="utf-8").splitlines())
    assert not trained & phrases(texts_of("validation") + texts_of("test"))


def test_models_are_compared_on_the_tasks_that_the_reference_can_do():
    def recite(prompt):
        return next(text for ask, text in PLACES if ask in prompt)

    def use(prompt, fact):
        return (GOOD["test"][1] if "</think>" in prompt else THOUGHT).replace("FACT", fact)

    def read(prompt):
        return use(prompt, recite(prompt) if recite(prompt) in prompt else "It is in Bern.")

    models = {
        "base": measured(read, with_reference=True),
        "specialist": measured(recite),
        "taught": measured(lambda prompt: use(prompt, recite(prompt))),
    }
    table = compare_mixed_use(models, "specialist")
    lines = [" ".join(line.split()) for line in table.lines({one: one for one in models})]
    assert "In a format 4 0/25/0 100/0/0 100/25/25 100/25/25" in lines
    assert "In a writing task 4 n/a n/a n/a 100/0/0" in lines
    assert table.tasks["all"].scores["taught"].both == 5 / 8
    assert lines[-2:] == [
        "Thinks with thinking on 4 100 0 100 -",
        "Thinks with thinking off 4 0 0 0 -",
    ]
    weak = replace(models["base"], hinted=models["specialist"].answers)
    assert "all" not in compare_mixed_use(models | {"base": weak}, None).tasks


def test_tasks_that_the_template_lacks_are_not_applicable():
    scores = measured(lambda _: "Lyon", family="gemma", with_reference=True)
    assert (set(scores.obstacles), scores.thinks) == ({"tool", "thinking"}, {})
    assert "no tools" in compare_mixed_use({"base": scores}, None).tasks["tool"].not_applicable


def test_code_has_no_tasks_but_its_thinking_is_measured():
    pairs = [(f"Add {n}.", f"def add(a):\n    return a + {n}") for n in range(4)]
    table = compare_mixed_use(
        {"base": measured(lambda _: THOUGHT, pairs, with_reference=True)}, None
    )
    assert all("no rule" in one.not_applicable for one in table.tasks.values())
    assert table.thinks["on"] == {"base": 1}
