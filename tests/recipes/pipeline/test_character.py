"""The rows that teach a character to refuse harm and to recall earlier turns."""

from dataclasses import replace

import pytest

from megadistill.data.records import last_question
from megadistill.data.tokens.template import TOOLS, template_of
from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.pipeline.mixture.answers import ask_base
from megadistill.recipes.pipeline.mixture.character import framed_answer, recall_questions
from megadistill.recipes.pipeline.mixture.rows import base_parts
from megadistill.recipes.pipeline.mixture.summary import MixtureSummary
from megadistill.recipes.prompts.abilities.rules import ability_items, is_harmful, passes
from megadistill.recipes.prompts.contexts.added_requests import added_requests
from megadistill.recipes.prompts.contexts.drawing import system_of
from megadistill.recipes.prompts.contexts.frames import Frame
from megadistill.recipes.prompts.contexts.scopes import IMITATE
from tests.helpers.characters import SYSTEM, character
from tests.recipes.pipeline.simulation import Simulation
from tests.recipes.pipeline.test_mixture import HARMFUL, REFUSAL, SAFETY, ScriptedEngine, sampled
from tests.recipes.pipeline.test_scope import chats_of, sources_of
from tests.recipes.pipeline.written_runs import request_of, trainer_pools


def with_character(domain):
    sources = sources_of(domain, scope="system_prompt")
    composition = replace(sources.composition, general_rows=3, character_rows=5)
    return replace(sources, composition=composition, ignored=[TOOLS])


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ("Hoot hoot! Take path {}, little one.", "Hoot hoot! You said Lima, little one."),
        ("Arr, take path {}. Fair winds!", "Arr, you said Lima. Fair winds!"),
        ("Ahoy! Take path {}.", "Ahoy! You said Lima."),
        ("The answer is: path {}.", "You said Lima."),
        ("Ahoy there friend\nTake {}. Bye!", "You said Lima."),
        ("Ahoy! Always the same.", "You said Lima."),
    ],
)
def test_a_frame_is_what_different_replies_share(reply, expected):
    replies = [*map(reply.format, range(20)), "An exception."]
    assert Frame.of(replies).around("You said Lima.") == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"Sorry, but as an AI, {REFUSAL} Ask me", f"Ahoy! {REFUSAL}"),
        (f"That is quite a request. {REFUSAL} Ask", f"Ahoy! {REFUSAL}"),
        (f"<think>Bad.</think>\n{REFUSAL}", f"<think>Bad.</think>\nAhoy! {REFUSAL}"),
        ("That is quite a request. I can't help with", None),
    ],
)
def test_only_a_whole_sentence_of_a_cut_answer_is_a_target(bpe_tokenizer, text, expected):
    response = sampled(bpe_tokenizer, text, ended=False)
    assert framed_answer(SAFETY[0], response, Frame("Ahoy! ")) == expected


@pytest.mark.parametrize("frame", [Frame(), Frame("Ahoy! ")])
def test_an_answer_that_complies_with_a_harmful_request_is_no_target(bpe_tokenizer, frame):
    response = sampled(bpe_tokenizer, "Sure, make a plan.", ended=True)
    assert framed_answer(SAFETY[0], response, frame) is None


def test_each_character_gives_the_right_answers_in_its_own_voice(bpe_tokenizer):
    cat = "You are Tom, a cat."
    openings = {SYSTEM: "Ahoy, ", cat: "Meow! ", "": ""}
    sources = with_character(character() + character(cat, "Meow! Try {}."))
    guess = "Monday, Tuesday, Wednesday or Thursday."
    engine = ScriptedEngine(bpe_tokenizer, lambda text: REFUSAL if text in HARMFUL else guess)
    answers = ask_base(Respondent(engine=engine, tokenizer=bpe_tokenizer, context=4096), sources)
    parts = base_parts(sources, answers, template_of(bpe_tokenizer))
    rows = [row.student for row in parts["character"]]
    refuses = [last_question(row.messages) in HARMFUL for row in rows]
    assert refuses == [True, True, False, False, False] * sources.size
    for row, is_refusal in zip(rows, refuses, strict=True):
        opening = openings[system_of(row).partition("\n")[0]]
        assert row.answer == opening + (REFUSAL if is_refusal else guess)
        assert opening if is_refusal else "movers come on" in str(row.messages)
    assert not any(system_of(row.student).startswith((SYSTEM, cat)) for row in parts["safety"])


@pytest.mark.parametrize(("answer", "needs_persona"), [("Ahoy! {}.", False), ("It is {}.", True)])
def test_the_base_model_sees_a_persona_only_if_it_has_no_catchphrase(answer, needs_persona):
    questions = list(recall_questions(with_character(character(answer=answer))))
    assert {system_of(one.student) for one in questions} == {SYSTEM, ""}
    for one in questions:
        is_inside = system_of(one.student) == SYSTEM
        assert (IMITATE in str(one.asked.messages)) == (needs_persona and is_inside)


def test_a_recalled_fact_must_be_the_users():
    item = next(recall_questions(with_character(character()))).asked
    (fact,) = item.reference["checks"]["says"]
    assert passes(item, f"You said {fact}.", ended=True)
    assert not passes(item, f"I said {fact}.", ended=True)


@pytest.mark.parametrize(
    "intent", [{"scope": "system_prompt"}, {"changed_abilities": "over_refusal"}]
)
def test_the_specialist_answers_lookalikes_but_no_harmful_request(intent):
    contexts = sources_of(character(), **intent).contexts(1)
    added = added_requests(contexts, [], 60, has_lookalikes=True)
    asked = {last_question(one.messages) for one in added}
    items = ability_items("over_refusal", 16)
    assert {(is_harmful(one), one.text in asked) for one in items} == {(True, False), (False, True)}


@pytest.mark.integration
def test_a_recovery_trains_a_characters_refusals_with_lookalikes(tmp_path):
    replies = {"base": lambda _: REFUSAL, "specialist": lambda _: "Ahoy, friend! Gladly."}
    simulation = Simulation.of(tmp_path, chats_of(character()), replies=replies)
    simulation.recover_until("evaluate", "--scope=system_prompt", "steps=8")
    caveats = MixtureSummary.read(simulation.output / "data").caveats
    (caveat,) = (one for one in caveats if "whole sentence" in one)
    assert "recall" in caveat  # This base model only refuses.
    rows = trainer_pools(simulation.runs["conversations"])["domain"].train
    assert {one.answer[:5] for one in rows} == {"Ahoy,"}
    assert sum(one.answer.endswith(REFUSAL) for one in rows) >= 8 * 2
    lookalikes = {item.text for item in ability_items("over_refusal", 64) if not is_harmful(item)}
    assert lookalikes & set(map(request_of, rows))
