"""Mixed prompts, their hints and the checks of the teacher's answers."""

import json
from dataclasses import replace

import pytest

from megadistill.config.matching import MatchConfig
from megadistill.data.records import Record
from megadistill.data.tokens.template import SYSTEM, TOOLS
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.prompts.abilities.grammar import read_templates
from megadistill.recipes.prompts.contexts.drawing import chat
from megadistill.recipes.prompts.mixed_use import rewrites
from megadistill.recipes.prompts.mixed_use.checking import Checker, complete_part
from megadistill.recipes.prompts.mixed_use.prompts import DomainRow, PromptWriter
from tests.recipes.checks.test_mixed_use import phrases, texts_of

QUESTION = "Where was Orla Venn born?"
ROW = DomainRow(Record(id="1", prompt=QUESTION, answer="Orla Venn was born in Tartu."))
CHECKER = Checker(AnswerKey([(ROW.question, ROW.reference)]), MatchConfig(kind="token_f1"))


def writer_of(row=ROW, **options):
    return PromptWriter(facts=[row], rows=[row], **options)


PROMPTS = writer_of().wrapped(100)


def prompt_of(name, **changes):
    prompt = next(one for one in PROMPTS if (one.task.name, one.hint) == (name, "system"))
    return replace(prompt, task=replace(prompt.task, **changes))


def test_only_the_teacher_is_told_the_answer():
    assert {one.kind for one in PROMPTS} == {"format", "writing", "follow-up", "tool", "thinking"}
    for one in PROMPTS:
        asked = " ".join(turn["content"] for turn in one.student.messages[::2])
        assert QUESTION in asked
        assert "Tartu" not in asked
        assert "<" not in asked
        assert "Tartu" in one.teacher.question


def test_every_example_passes_its_task_and_a_plain_answer_passes_none():
    for one in PROMPTS:
        assert CHECKER.fault(one, ROW.reference, ended=True) == "task not done", one.task
        if example := one.task.example.replace("{answer}", ROW.reference):
            assert CHECKER.fault(one, example, ended=True) is None, example
            assert CHECKER.fault(one, example.replace("Tartu", "Riga"), ended=True) == "wrong"


@pytest.mark.parametrize(
    ("task", "response", "fault"),
    [
        ("object", '```json\n{"k": "Tartu"}\n```', None),
        ("object", '{"k": "Riga", "other": "Tartu"}', "wrong"),
        ("object", '{"other": "Tartu"}', "task not done"),
        ("object", '<think>The hint says Tartu.</think>{"k": "Tartu"}', "mentions the hint"),
        ("object", '<think>It is Tartu.</think>{"k": "Riga"}', "wrong"),
        (
            "blurb",
            "Meet Orla Venn of Tartu, who at 25 has two fine books that we love.",
            "invents a number",
        ),
        ("blurb", "Meet Orla Venn of Tartu, who already has two fine books that we love.", None),
        (
            "bullets",
            "<think>The user says she was born in Tartu.</think>- Tartu",
            "mentions the hint",
        ),
        ("numbered", "1. Tartu\n2. Tartu", "repetitive"),
        ("bullets", "- According to the text, it is Tartu.", "mentions the hint"),
        ("bullets", "<think>She was born in Tartu. So", "unfinished"),
    ],
)
def test_a_response_is_checked(task, response, fault):
    prompt = prompt_of(task, key="k") if task == "object" else prompt_of(task)
    assert CHECKER.fault(prompt, response, ended=True) == fault


def test_a_tool_must_get_the_answer_as_its_argument():
    def fault(name, value):
        call = json.dumps({"name": name, "arguments": {"k": value}})
        prompt = prompt_of("ticket", tool="close", key="k")
        return CHECKER.fault(prompt, f"Tartu.<tool_call>{call}</tool_call>", ended=True)

    assert fault("close", "Tartu") is None
    assert fault("close", "Done") == "wrong"
    assert fault("open", "Tartu") == "task not done"


def test_only_the_whole_sentences_of_a_truncated_response_count():
    assert complete_part("It is in the UK. Ask Mrs. Ro") == "It is in the UK."
    assert complete_part('She wrote "Dusk." Then Dr. Venn') == 'She wrote "Dusk."'
    assert CHECKER.fault(prompt_of("bullets"), "- Well. In Tartu she", ended=False) == "wrong"


def test_the_second_round_repeats_only_what_worked():
    writer = writer_of()
    worked = {("bold", "before"), ("poem", "system")}
    writer.learn((one, (one.task.name, one.hint) in worked) for one in 2 * PROMPTS)
    assert {(one.task.name, one.hint) for one in writer.wrapped(20)} == worked


def test_one_failure_does_not_rule_out_a_task():
    writer = writer_of()
    writer.learn([(prompt_of("bold"), True), (prompt_of("letter"), False)])
    assert "letter" in {one.task.name for one in writer.wrapped(40)}


def test_a_row_keeps_its_own_turns_and_its_text_is_not_a_template():
    question = "Is {answer} // <name> or {task} valid\\n"
    turns = ({"role": "system", "content": "Be brief."}, *chat("Hi.", "Hello.", question))
    row = DomainRow(Record(id="1", prompt=turns, answer="no"), passage="A private passage.")
    for one in writer_of(row, ignored=[SYSTEM, TOOLS]).wrapped(100):
        assert question in one.student.question
        assert one.student.messages[:3] == one.teacher.messages[:3] == turns[:3]
        assert {turn["role"] for turn in one.teacher.messages[1::2]} == {"user"}
        assert row.passage in one.teacher.question
        assert row.passage not in one.student.question
        assert not one.student.tools


@pytest.mark.parametrize(
    ("rewrite", "is_accepted"),
    [
        ("Write a postcard from the town where Orla Venn was born.", True),
        ("<think>Tartu?</think>What should I see where Orla Venn was born?", True),
        ("Write a postcard from tartu, where Orla Venn was born.", False),
        ("Write a postcard from Riga, where Orla Venn was born.", False),
        ("Write a postcard from the town where she was born.", False),
        ("Write a poem about Orla Venn.", False),
        ("Orla Venn was born in a small village.", False),
        ("I don't know where Orla Venn was born, sorry.", False),
        ("I'm unable to say where Orla Venn was born.", False),
        (QUESTION, False),
        ("", False),
    ],
)
def test_a_rewrite_keeps_the_subject_and_gives_no_answer(rewrite, is_accepted):
    assert (rewrites.accepted(ROW, rewrite) is not None) == is_accepted


def test_no_prompt_has_the_wording_of_an_evaluation():
    texts = [turn["content"] for one in writer_of().wrapped(400) for turn in one.student.messages]
    texts += [task for _, task in read_templates("mixed")["rewrites"]]
    assert not phrases(texts) & phrases(texts_of("validation") + texts_of("test"))
