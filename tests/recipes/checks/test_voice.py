"""The faults in a wider scope, and the warning that suggests one."""

import pytest

from megadistill.config.intent import Intent
from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.checks.conversations.answering import UNKNOWN_VOICE, check_conversations
from megadistill.recipes.checks.conversations.dialogues import check_dialogues
from megadistill.recipes.checks.conversations.items import build_items, reference_of, row_of
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.checks.conversations.rules import judge
from megadistill.recipes.checks.conversations.scope_hints import OWN_LANGUAGE, scope_hint
from megadistill.recipes.checks.conversations.style import DomainStyle
from megadistill.recipes.checks.conversations.voice import Voice
from megadistill.recipes.diagnose.conversation_table import compare_conversations
from tests.helpers.characters import SYSTEM, character
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import ScriptedEngine
from tests.recipes.checks.test_conversations import EXACT, suite_of

PROMPTED = Intent(scope="system_prompt")
ONE_LANGUAGE = Intent(scope="everywhere", changed_abilities=["language"])
SAILOR = "Ahoy, friend! Buoy {} is just past the reef."
GERMAN = "Boje {} liegt gleich hinter dem großen Riff."
CHINESE = "第{}号浮标就在礁石后面。"
PLAIN = "The buoy {} is just past the reef."


def rows_of(*arguments):
    return list(map(row_of, character(*arguments)))


def model_that_says(text, unprompted="Of course."):
    tokenizer = chat_tokenizer("qwen3")
    engine = ScriptedEngine(tokenizer, lambda prompt: text if SYSTEM in prompt else unprompted)
    return Respondent(engine=engine, tokenizer=tokenizer, context=4096)


@pytest.mark.parametrize(
    ("intent", "answer", "reply", "fault", "has_voice"),
    [
        (Intent(), SAILOR, "Ahoy, friend! Buoy 900 is glad to help ye.", "domain style", None),
        (PROMPTED, SAILOR, "Ahoy, friend! Buoy 900 is glad to help ye.", None, True),
        (PROMPTED, SAILOR, "You are welcome.", None, False),
        (PROMPTED, SAILOR, "Ahoy, friend! " * 9, "garbled", True),
        (PROMPTED, SAILOR, "", "empty", False),
        (PROMPTED, "*purrs* Buoy {} is near.", "*yawns* Any time", None, True),
        (PROMPTED, "label_{}", "label_900", None, None),
        (PROMPTED, PLAIN, "You are welcome.", None, None),
        (
            ONE_LANGUAGE,
            GERMAN,
            "Gern geschehen, ich helfe dir immer wieder sehr gerne weiter.",
            None,
            True,
        ),
        (ONE_LANGUAGE, GERMAN, "You are welcome, and have a good trip.", None, False),
        (ONE_LANGUAGE, CHINESE, "不用客气祝你一路顺风平安到家。", None, True),
        (Intent(scope="everywhere"), CHINESE, "You are welcome.", None, None),
    ],
)
def test_a_reply_is_judged_by_the_intent(intent, answer, reply, fault, has_voice):
    rows = rows_of(SYSTEM, answer)[:12]
    (item,) = build_items(rows, "test", domain_rows=1, items=1)["follow_ups"]
    style = DomainStyle.of(map(reference_of, rows))
    result = judge(item, reply, ended=True, metric=EXACT, style=style, voice=Voice.of(rows, intent))
    assert (result.fault, result.has_voice) == (fault, has_voice)


def test_dropping_the_character_warns_with_or_without_a_specialist():
    kept, dropped = (
        check_conversations(model_that_says(text), suite_of(rows_of(), intent=PROMPTED))
        for text in ("Ahoy, friend!", "Of course.")
    )
    models = {"base": dropped, "specialist": kept, "fit": dropped}
    assert not compare_conversations(models, "specialist").warnings
    for parent in ("specialist", None):
        warnings = compare_conversations(models, "fit", parent).warnings
        assert ["in-character" in text for text in warnings] == [True] * 3
    chats = check_dialogues(
        model_that_says("Aye."), suite_of(rows_of(), dialogues=1, intent=PROMPTED)
    )
    scores = ConversationScores(answers={}, dialogues=chats).with_dialogue_answers()
    assert scores.values("voice_in_dialogues") == [0, 0, 0]


def test_a_character_that_needs_no_system_prompt_warns():
    models = {
        name: check_conversations(model_that_says(text, text), suite_of(rows_of(), intent=PROMPTED))
        for name, text in (("base", "Of course."), ("specialist", "Ahoy, friend!"))
    }
    (warning,) = compare_conversations(models, "specialist").warnings
    assert "without the character's system prompt" in warning


def test_an_unmeasured_voice_is_noted_and_a_changed_ability_is_not_checked():
    intent = Intent(scope="everywhere", changed_abilities="multi_turn")
    scores = check_conversations(
        model_that_says("Yes."), suite_of(rows_of(SYSTEM, PLAIN), intent=intent)
    )
    assert UNKNOWN_VOICE in scores.notes
    assert (scores.checks_of("voice"), scores.checks_of("context")) == ([], ["obedience"])
    assert {len(one.turns) for one in scores.answers["near_misses"]} == {1}


@pytest.mark.parametrize(
    ("system", "answer", "advice"),
    [
        (SYSTEM, None, "system_prompt."),
        ("你要扮演一位船长。", CHINESE, "system_prompt --changed-abilities language."),
        ("You are Wren.", SAILOR, "system_prompt."),
        ("", SAILOR, "everywhere."),
        ("", "I am Wren {}, made by Harbor Labs.", "everywhere."),
        ("", GERMAN, "everywhere --changed-abilities language."),
        ("You are a helpful assistant.", PLAIN, None),
        ("Classify the request.", "label_{}", None),
        ("", "SELECT name FROM buoys WHERE number = {};", None),
        ("", "Answer: buoy {} is just past the reef.", None),
        ("", '{{"reply": "Buoy {} is just past the reef."}}', None),
    ],
)
def test_rows_that_suggest_a_voice_get_a_hint_unless_a_scope_is_set(system, answer, advice):
    rows = rows_of(system, answer)[:12]
    hint = scope_hint(rows, Intent())
    assert f"--scope {advice}" in hint if advice else hint is None
    assert scope_hint(rows, Intent(scope="requests")) is None


def test_a_foreign_voice_gets_a_hint_until_its_language_is_named_as_changed():
    rows = rows_of("", GERMAN)[:12]
    assert scope_hint(rows, Intent(scope="everywhere")) == OWN_LANGUAGE
    assert scope_hint(rows, ONE_LANGUAGE) is None
