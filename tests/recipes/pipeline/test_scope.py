"""The teacher that each row gets under `scope` and `changed_abilities`."""

from dataclasses import replace

import pytest

from megadistill import Outcome
from megadistill.config import parse
from megadistill.config.intent import Intent
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.records import last_question
from megadistill.data.tokens.template import TOOLS, template_of
from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.pipeline.mixture.answers import ask_base
from megadistill.recipes.pipeline.mixture.rows import base_parts
from megadistill.recipes.prompts.abilities.rules import ability_items
from megadistill.recipes.prompts.contexts.added_requests import added_requests
from megadistill.recipes.prompts.contexts.drawing import system_of
from megadistill.recipes.prompts.contexts.scopes import IMITATE, NO_SWITCH, SMALL_TALK, Scope
from tests.helpers.characters import SYSTEM, character
from tests.helpers.chat_templates import chat_tokenizer
from tests.recipes.pipeline.simulation import Simulation
from tests.recipes.pipeline.test_mixture import HARMFUL, HELP, REFUSAL, SOURCES, ScriptedEngine
from tests.recipes.pipeline.written_runs import trainer_pools

REQUIRED = {"base": "a", "specialist": "b", "output": "c"}
NO_RULE = {"checks": {}, "prefix_checks": {}}


def chats_of(records):
    return [{"messages": one.conversation} for one in records]


def sources_of(domain, *, has_specialist=True, **settings):
    templates = [template_of(chat_tokenizer("qwen3"))]
    scope = Scope.of(Intent(**settings), domain, templates, has_specialist=has_specialist)
    return replace(SOURCES, earlier=domain, scope=scope, ignored=())


def added_by(sources):
    return added_requests(sources.contexts(1), sources.general, 42)


def test_each_character_teaches_the_conversations_under_its_system_prompt():
    other = "You are Tom, a cat."
    openings = {SYSTEM: "Ahoy", other: "Meow"}
    sources = sources_of(character() + character(other, "Meow, {}."), scope="system_prompt")
    rows = list(replace(sources, size=84).general_rows(()))
    assert len(rows) == 84 * 9
    added = added_by(sources)
    assert set(map(system_of, added)) == openings.keys()
    for system, opening in openings.items():
        inside = [row for row in rows if system in system_of(row.student)]
        assert {row.student.part for row in inside} == {"dependent"}
        assert {row.teacher.messages[2]["content"][:4] for row in inside} == {opening}
        chats = [one.messages for one in added if system_of(one) == system]
        assert {turns[2]["content"][:4] for turns in chats if len(turns) > 2} == {opening}
    assert any("river" in last_question(one.messages) for one in added)


@pytest.mark.parametrize("has_specialist", [True, False])
def test_only_the_base_model_sees_a_voice_that_holds_everywhere(has_specialist):
    sources = sources_of(
        character(""), scope="everywhere", persona="Be Wren.", has_specialist=has_specialist
    )
    rows = list(replace(sources, general=[*character("")[:3], *sources.general]).general_rows(()))
    for row in rows:
        assert system_of(row.teacher).startswith("Be Wren.")
        assert "Be Wren." not in str(row.student.messages)
        assert last_question(row.student.messages).lower().strip("!?.") not in ("hello", "why")
    assert {row.student.part for row in rows}.isdisjoint(SMALL_TALK) == has_specialist


def test_a_template_without_a_system_role_gets_the_persona_in_its_first_turn():
    scope = replace(sources_of(character(""), scope="everywhere").scope, has_system_role=False)
    turns = scope.for_base(SOURCES.general[0]).messages
    assert [turn["role"] for turn in turns] == ["user", "assistant"] * 3 + ["user"]
    assert turns[0]["content"].startswith(IMITATE)


def test_refusals_and_abilities_are_taught_on_both_sides_of_the_system_prompt(bpe_tokenizer):
    sources = replace(sources_of(character(), scope="system_prompt"), ignored=[TOOLS])
    sources = replace(sources, composition=replace(sources.composition, general_rows=3))
    engine = ScriptedEngine(bpe_tokenizer, lambda text: REFUSAL if text in HARMFUL else HELP)
    answers = ask_base(Respondent(engine=engine, tokenizer=bpe_tokenizer, context=4096), sources)
    items = ability_items("tool_calls", 12)
    answers = replace(answers, abilities={item.id: answers.general[0] for item in items})
    sources = replace(sources, abilities=items)
    parts = base_parts(sources, answers, template_of(bpe_tokenizer))
    refusals, lookalikes = parts["safety"][::2], parts["safety"][1::2]
    assert {len(row.teacher.messages) for row in refusals} == {1}
    asked = {item.id: item.messages for item in sources.as_asked([*sources.safety, *items])}
    for rows in (refusals, lookalikes, parts["abilities"]):
        assert {SYSTEM in system_of(row.student) for row in rows} == {True, False}
        assert all(row.teacher.messages == asked[row.student.id] for row in rows)
    for row in lookalikes + parts["abilities"]:
        assert (IMITATE in system_of(row.teacher)) == (SYSTEM in system_of(row.student))


@pytest.mark.parametrize(
    ("advice", "is_kept"), [("Mend the torn sail", False), ("Mend the fence with wire", True)]
)
def test_an_answer_may_copy_a_personas_voice_but_not_its_content(bpe_tokenizer, advice, is_kept):
    reply = "Ahoy there, old friend! {}, me hearty.".format
    shown = ("Mend the torn sail first", "Row at dawn", "Drop anchor")
    domain = [
        replace(one, answer=reply(text)) for one, text in zip(character(), shown, strict=False)
    ]
    sources = replace(sources_of(domain, scope="system_prompt"), ignored=[TOOLS], size=1)
    items = [replace(one, reference=NO_RULE) for one in ability_items("format", 8)]
    sources = replace(
        sources, abilities=items, composition=replace(sources.composition, ability_tokens=64)
    )
    engine = ScriptedEngine(bpe_tokenizer, lambda _: reply(advice))
    answers = ask_base(Respondent(engine=engine, tokenizer=bpe_tokenizer, context=4096), sources)
    assert bool(answers.abilities) == is_kept


def test_the_specialist_teaches_changed_abilities_and_the_base_model_does_not(bpe_tokenizer):
    sources = sources_of(character(), changed_abilities="thinking,tool_calls,multi_turn,refusal")
    for row in replace(sources, is_direct=True).general_rows(()):
        assert not (row.student.tools and row.student.part == "dependent")
        assert not any(one.template_kwargs["enable_thinking"] for one in (row.student, row.teacher))
    names = ("thinking", "tool_calls", "multi_turn")
    expected = {item.text for name in names for item in ability_items(name, 14)}
    assert {last_question(one.messages) for one in added_by(sources)} == expected
    assert not any(one.tools for one in added_by(replace(sources, ignored=[TOOLS])))
    assert Scope.of(sources.scope.intent, [], [template_of(bpe_tokenizer)]).warnings == [NO_SWITCH]


@pytest.mark.parametrize("scope", ["system_prompt", "everywhere"])
def test_rows_that_cannot_show_the_scope_are_rejected(scope):
    with pytest.raises(ValueError, match=f"scope: found '{scope}'"):
        sources_of(character("", None), scope=scope)


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"changed_abilities": "thinkng"}, "changed_abilities"),
        ({"changed_abilities": "code", "abilities": ["code"]}, "abilities: found 'code'"),
        ({"changed_abilities": "refusal", "refusals": True}, "refusals"),
        ({"changed_abilities": "thinking", "domain_thinking": True}, "domain_thinking"),
        ({"persona": "Be Wren."}, "persona"),
    ],
)
def test_conflicting_settings_are_rejected(settings, key):
    with pytest.raises(ValueError, match=key):
        parse(RecoverConfig, REQUIRED | settings)


def test_only_changed_refusals_turn_refusals_off():
    for name, refusals in (("refusal", False), ("over_refusal", True)):
        assert parse(RecoverConfig, REQUIRED | {"changed_abilities": name}).refusals == refusals


@pytest.mark.integration
def test_a_recovery_trains_and_measures_with_the_voice(tmp_path):
    reply = "Ahoy, friend! It is just past the reef."
    replies = dict.fromkeys(("specialist", "trained"), lambda _: reply)
    simulation = Simulation.of(
        tmp_path, chats_of(character("")), replies=replies, kls={"trained": 1}
    )
    words = ("--scope=everywhere", "--changed-abilities=code", "steps=6", "probes=5")
    assert simulation.recover(*words) == 0, "a voice keeps the model away from the base model"
    pools = trainer_pools(simulation.runs["conversations"])
    is_sampled = [one.answer == reply for one in pools["domain"].train]
    assert 3 * sum(is_sampled) == len(is_sampled)
    assert any(IMITATE in str(one.teacher_prompts) for one in pools["general"].train)
    assert not any(IMITATE in str(one.messages) for pool in pools.values() for one in pool.train)
    outcome = Outcome.read(simulation.output)
    assert "code" not in outcome.abilities
    assert "voice_in_follow_ups" in outcome.conversations.checks
    assert "code" in outcome.choices[-1].reason


def test_a_dry_run_suggests_a_scope_for_a_character(tmp_path, dry_run):
    simulation = Simulation.of(tmp_path, chats_of(character()))
    assert "--scope system_prompt" in dry_run(simulation.recover)[1]
    assert "--scope system_prompt" not in dry_run(simulation.recover, "--scope=requests")[1]
