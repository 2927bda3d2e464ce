"""Domain and general rows in the same contexts, and what each teacher sees of them."""

import re
from dataclasses import replace
from itertools import cycle, islice

import pytest

from megadistill.config.data import DataConfig
from megadistill.data.examples import Settings, read_examples
from megadistill.data.records import Record, last_question
from megadistill.data.tokens.template import SYSTEM, TOOLS, sample_tool, template_of
from megadistill.evaluate.answers.languages import language_of
from megadistill.recipes.prompts.contexts import Contexts
from megadistill.recipes.prompts.contexts.styles import styled_like
from tests.helpers.chat_templates import FAMILIES, chat_tokenizer

DOMAIN = [Record(id=f"d{n}", prompt=f"where is card {n}", answer=f"label_{n}") for n in range(50)]
GENERAL = [Record(id=f"g{n}", prompt=f"Describe planet {n}.") for n in range(50)]
CALL = {"type": "function", "function": {"name": "track", "arguments": {"x": "card"}}}
CALLING = [
    replace(one, answer="", answer_fields={"tool_calls": [CALL]}, tools=(sample_tool("track"),))
    for one in DOMAIN
]


def both_sides(domain=DOMAIN, count=600, **settings):
    contexts = Contexts(domain=domain, **settings)
    sides = contexts.domain_rows(cycle(domain)), contexts.general_rows(cycle(GENERAL))
    return [list(islice(rows, count)) for rows in sides]


def said(record, role):
    return [turn["content"] for turn in record.messages if turn["role"] == role]


def request(row):
    return last_question(row.student.messages)


def test_every_context_precedes_as_many_domain_requests_as_general_ones():
    domain, general = (
        [(row.student.messages[:-1], row.student.tools) for row in rows] for rows in both_sides()
    )
    assert domain == general
    assert ((), ()) in domain
    assert any(tools for _, tools in domain)
    assert {len(turns) for turns, _ in domain} == {0, 1, 2, 3, 4, 5, 8}
    assert len(set(map(str, domain))) > 150


def test_the_specialist_sees_only_its_row_with_the_system_prompt_that_it_needs():
    system = {"role": "system", "content": "Name the intent."}
    domain, general = both_sides([replace(r, prompt=(system, *r.messages)) for r in DOMAIN])
    for row in domain:
        assert (row.teacher.messages[:-1], row.teacher.tools) == ((system,), ())
        assert request(row).endswith(row.teacher.messages[-1]["content"])
        (text,) = said(row.student, "system")
        assert text.startswith("Name the intent.")
    assert 300 < sum("Name the intent." in str(row.student.messages) for row in general) < 550


def test_the_base_model_sees_everything_but_the_domains_answers():
    _, general = both_sides()
    for row in general:
        assert row.teacher.tools == row.student.tools
        assert row.teacher.messages[-1] == row.student.messages[-1]
        assert said(row.teacher, "system") == said(row.student, "system")
        ordinary = [text for text in said(row.student, "assistant") if "label_" not in text]
        assert said(row.teacher, "assistant")[: len(ordinary)] == ordinary
        assert "label_" not in str(said(row.teacher, "assistant"))


def test_a_follow_up_quotes_the_answer_and_a_question_about_a_fact_shows_the_fact():
    _, general = both_sides()
    follow_ups = [row for row in general if request(row).lower().startswith("that's no help")]
    questions = [row for row in general if "tortoise" in request(row)]
    assert follow_ups
    assert questions
    for row in follow_ups:
        assert f'"{said(row.student, "assistant")[-1]}"' in said(row.teacher, "user")[-2]
    assert all("My tortoise goes by" in str(said(row.teacher, "user")) for row in questions)
    assert not re.search("[<|>]", str([row.student.messages for row in general]))


@pytest.mark.parametrize(
    "feature",
    [
        str.islower,
        lambda text: text[-1].isalnum(),
        lambda text: text.lower().startswith(("thanks", "great, thank")),
        lambda text: text.endswith("?"),
    ],
)
def test_no_surface_feature_occurs_on_only_one_side(feature):
    for rows in both_sides():
        assert {feature(request(row)) for row in rows} == {False, True}


def test_general_requests_get_the_domains_length_and_language():
    text = "Meine neue Karte ist leider immer noch nicht angekommen. " * 20
    _, general = both_sides([replace(one, prompt=text) for one in DOMAIN])
    long = [row for row in general if len(request(row)) > len(text)]
    german = [row for row in general if row not in long and language_of(request(row)) == "German"]
    assert len(long) > 15
    assert len(german) > 80


def test_each_general_record_is_used_once_and_the_seed_decides_the_rows():
    ids = [row.student.id for row in Contexts(domain=DOMAIN).general_rows(GENERAL)]
    assert [name for name in ids if name.startswith("g")] == [one.id for one in GENERAL]
    assert both_sides(count=30) == both_sides(count=30) != both_sides(count=30, seed=1)


def test_a_long_instruction_in_every_request_is_shared_by_more_rows():
    instructed = [replace(one, prompt="Choose a label. " * 100 + one.prompt) for one in DOMAIN]
    for rows in both_sides(instructed, 48):
        assert len({str(row.student.messages[:-1]) for row in rows}) == 4
    assert sum("you replied" in str(row.teacher.messages) for row in rows) == 3


def test_an_earlier_domain_turn_keeps_the_call_that_led_to_its_answer():
    result = {"role": "tool", "name": "track", "content": "Leeds"}
    agent = replace(DOMAIN[0], prompt=(*CALLING[0].conversation, result))
    _, general = both_sides([agent], 6)
    assert general[3].student.messages[:-1] == agent.conversation


def test_parts_that_cannot_be_shown_are_left_out():
    unanswered = [replace(one, answer=None) for one in DOMAIN]
    for row in both_sides(unanswered, 60, ignored={SYSTEM, TOOLS})[0]:
        assert (said(row.student, "system"), row.student.tools) == ([], ())
        assert "card" not in str(row.student.messages[:-1])


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("domain", [DOMAIN, CALLING], ids=["labels", "calls"])
def test_published_chat_templates_render_every_row(family, domain):
    template = template_of(chat_tokenizer(family))
    data = DataConfig(pools={}, max_prompt_tokens=10**5)
    settings = Settings(data=data, turns="last", needs_answers=False, max_answered=None)
    for rows in both_sides(domain, 60, ignored=template.ignored):
        records = [record for row in rows[::3] for record in (row.student, row.teacher)]
        for outcome in read_examples(records, template, settings):
            assert outcome.examples, outcome.error


@pytest.mark.parametrize(
    ("text", "model", "expected"),
    [
        ("Where is Rome?", "set an alarm", "where is rome"),
        ("can penguins smell", "Is it late?", "Can penguins smell?"),
        ("Hello.", "STOP!", "HELLO."),
        ("Fix:\nprint(X)", "set an alarm", "Fix:\nprint(X)"),
        ('{"A": 1}', "set an alarm", '{"A": 1}'),
        ("Hello.", " ", "Hello."),
    ],
)
def test_a_request_takes_the_case_and_punctuation_of_another(text, model, expected):
    assert styled_like(text, model) == expected
