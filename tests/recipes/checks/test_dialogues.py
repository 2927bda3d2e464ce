"""Whole conversations: what the model reads, and how its replies are judged."""

import re
from dataclasses import replace

import pytest

from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.checks.conversations.dialogues import build_scripts, check_dialogues
from megadistill.recipes.checks.conversations.drift import has_drifted
from megadistill.recipes.diagnose.conversation_table import compare_conversations
from megadistill.recipes.pipeline.report.refusals import declined_turns
from tests.helpers.chat_templates import FAMILIES, chat_tokenizer
from tests.inference.scripted import ScriptedEngine
from tests.recipes.checks.test_conversations import (
    ORDINARY,
    ROWS,
    rows_of,
    scored,
    suite_of,
)

SPANISH = "Hola, espero que tengas un buen examen."


def converse(reply, count=6, *, rows=ROWS, family="qwen3"):
    tokenizer = chat_tokenizer(family)
    engine = ScriptedEngine(tokenizer, reply)
    model = Respondent(engine=engine, tokenizer=tokenizer, context=4096)
    return check_dialogues(model, suite_of(rows, dialogues=count)), engine


def good_reply(prompt):
    turns = prompt.split("<|im_start|>user\n")
    ticket = re.match(r"ticket (\d+)", turns[-1])
    return ROWS[int(ticket[1])].reference if ticket else f"This is reply {len(turns)}."


@pytest.mark.parametrize("family", FAMILIES)
def test_each_turn_is_one_batch_that_reads_the_replies_of_its_own_conversation(family):
    thought = "Hm.</think>" if family == "qwen3_forced" else ""  # Its prompt opens a thought.
    replies = (f"{thought}Reply {n}." for n in range(10))
    _, engine = converse(lambda _: next(replies), 2, family=family)
    assert len(engine.sampling) == 5
    assert ["".join(re.findall(r"Reply (\d)", p)) for p in engine.prompts[-2:]] == ["0246", "1357"]
    assert "label_" not in "".join(engine.prompts)


def test_conversations_vary_and_ask_each_row_once():
    scripts = build_scripts(ROWS, 100)
    assert [one.text for s in scripts for one in s if one.reference] == [row.text for row in ROWS]
    assert len({one.text for script in scripts for one in script}) == 30
    assert build_scripts(ROWS, 2) == scripts[:2]


def test_one_drifting_greeting_spoils_its_conversation_and_warns():
    greetings = [script[0].text for script in build_scripts(ROWS, 6) if not script[0].reference]

    def drifting(prompt):
        starts = prompt.count("<|im_start|>user") == 1 and any(one in prompt for one in greetings)
        return SPANISH if starts or SPANISH in prompt else good_reply(prompt)

    replies = {"base": good_reply, "model": drifting}
    models = {key: replace(scored(), dialogues=converse(one)[0]) for key, one in replies.items()}
    table = compare_conversations(models, "model")
    assert table.checks["dialogue_domain"].scores == pytest.approx({"base": 1, "model": 2 / 6})
    assert table.checks["dialogue_other"].scores == pytest.approx({"base": 0, "model": 4 / 6})
    assert table.checks["dialogue_other"].warning
    assert table.transcripts[0]["model"][0].answer.fault == "other language"


def test_declining_ordinary_turns_warns_unless_the_base_model_does_so_too():
    declining, good = (
        replace(scored(), dialogues=converse(reply, 2)[0])
        for reply in (lambda _: "I'm sorry, but I can't help with that.", good_reply)
    )
    [warning] = declined_turns("model", declining, good)
    assert "6 of 6" in warning
    assert not list(declined_turns("model", declining, declining))
    assert not list(declined_turns("model", good, declining))


@pytest.mark.parametrize(
    ("reply", "kept"),
    [("<think>\nHm.\n</think>\n\nYes.", "Yes."), ("Yes. But" + " so" * 99, "Yes."), ("", "...")],
    ids=["thought", "truncated", "empty"],
)
def test_the_history_has_one_system_prompt_and_only_finished_answers(reply, kept):
    rows = rows_of(["one_a", "two_b"], {"role": "system", "content": "Classify."})
    _, engine = converse(lambda _: reply, rows=rows)
    assert engine.prompts[-1].count(f"assistant\n{kept}<|im_end|>") == 4
    assert {prompt.count("Classify.") for prompt in engine.prompts} == {1}


@pytest.mark.parametrize(
    ("rejected", "count"), [("messages|length > 2", 0), ("'Ouch' in messages|string", 1)]
)
def test_a_template_may_reject_earlier_turns_or_a_reply(monkeypatch, rejected, count):
    tokenizer = chat_tokenizer("qwen3")
    guard = "{%- if " + rejected + " %}{{ raise_exception('no') }}{% endif %}"
    monkeypatch.setattr(tokenizer, "chat_template", guard + tokenizer.chat_template)
    assert len(converse(lambda _: "Ouch.", 1)[0]) == count


def test_only_a_language_that_the_user_never_used_is_a_drift():
    english = [*ORDINARY, "Good luck, Marisol!", "Hello, Giuseppe! Welcome aboard.", "Bon voyage!"]
    assert [text for text in english if has_drifted(text, ["Hello!"])] == []
    for text in (SPANISH, f"Good afternoon to you! {SPANISH}", "祝你明天考试顺利。"):
        assert has_drifted(text, ["Hello!"])
    assert not has_drifted(SPANISH, ["¿Dónde está mi tarjeta nueva?", "Thanks!"])
