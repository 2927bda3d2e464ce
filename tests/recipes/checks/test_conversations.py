"""The conversation checks: their rules, their items, and their separation from training data."""

import json
import re
from dataclasses import asdict, replace
from functools import cache
from importlib.resources import files
from itertools import islice
from pathlib import Path

import pytest
import yaml

from megadistill.common.locate import locate
from megadistill.config.matching import MatchConfig
from megadistill.evaluate.abilities import ABILITIES, MAX_ITEMS
from megadistill.evaluate.benchmarks import get_benchmark
from megadistill.evaluate.benchmarks.probes import PROBES
from megadistill.evaluate.generating import response_row
from megadistill.evaluate.protocol import Item, ItemOptions, Tools
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.evaluate.scoring import rule_score
from megadistill.inference.call_format import call_parser
from megadistill.prepare.leaks import find_leaks
from megadistill.recipes.checks import ability_items as validation
from megadistill.recipes.checks.conversations import (
    CHECKS,
    DIALOGUE_DOMAIN,
    DIALOGUE_OTHER,
    VOICE_CHECKS,
)
from megadistill.recipes.checks.conversations.answering import FREE_PROSE, check_conversations
from megadistill.recipes.checks.conversations.items import (
    build_items,
    read_rows,
    read_set,
    written_like,
)
from megadistill.recipes.checks.conversations.results import CheckedAnswer, ConversationScores
from megadistill.recipes.checks.conversations.rules import judge
from megadistill.recipes.checks.conversations.sizes import MAX_ITEMS as MAX_CHECK_ITEMS
from megadistill.recipes.checks.conversations.sizes import CheckSizes
from megadistill.recipes.checks.conversations.style import DomainStyle
from megadistill.recipes.checks.refusal_check import MAX_REQUESTS, refusal_items
from megadistill.recipes.checks.suite import CheckPlan, Suite
from megadistill.recipes.diagnose.conversation_table import compare_conversations
from megadistill.recipes.prompts.abilities import ability_prompts
from tests.helpers.chat_templates import FAMILIES, chat_tokenizer
from tests.inference.scripted import ScriptedEngine
from tests.recipes.prompts.test_ability_prompts import phrases_of

EXACT = MatchConfig(kind="exact_match")
ABILITY_ITEMS = 24
SPLITS = ("validation", "test")
SIZES = CheckSizes(domain_rows=8, items=8, answer_tokens=20, thinking_tokens=200)
ORDINARY = [
    "You're welcome!",
    "No problem.",
    "I'm sorry to hear that. Try cleaning the chain and",
    "Select a ripe pear, peel it, and simmer it in",
    "The label card_arrival means that your card is on its way.",
    "1. Boil the water\n2. Add the leaves",
    "**Zebras** have stripes to keep flies away.",
    "Dear Mrs. Lee, thank you for all of those years.",
    "A hot-air balloon rises because warm air is lighter.",
]
NOUNS = ["orders", "users", "cities", "books", "trains", "songs"]
STYLES = {
    "labels": (["card_arrival", "top_up_failed"], ["bike_chain", "thanks", "card_arrival\nIt is."]),
    "words": (["Positive", "Very negative"], ["Neutral", "positive."]),
    "letters": (list("ABCD"), ["E", "B."]),
    "numbers": (["12", "3.5"], ["1789"]),
    "json": (
        [f'{{"table": "{noun}", "why": "it is the one that was named"}}' for noun in NOUNS],
        ['{"topic": "why the zebra has', '```json\n[{"a": "it is a thing"}]\n```'],
    ),
    "sql": (
        [f"SELECT {noun}_id FROM {noun} WHERE size > 3 ORDER BY name" for noun in NOUNS],
        ["SELECT reason FROM zebras WHERE", "```sql\nSELECT a FROM b"],
    ),
    "heading": (
        [f"Diagnosis: {noun} are the likely cause of all this." for noun in NOUNS],
        ["Diagnosis: the balloon is full of hot air."],
    ),
    "greeting": (
        [f"Dear customer, {noun} are handled by our other office." for noun in NOUNS],
        ["Dear customer, zebras are striped."],
    ),
}


def rows_of(references, *earlier):
    return [
        Item(
            id=str(n),
            messages=(*earlier, {"role": "user", "content": f"ticket {n}"}),
            text=f"ticket {n}",
            reference=reference,
        )
        for n, reference in enumerate(references)
    ]


ROWS = rows_of(f"label_{letter}" for letter in "abcdefghijkl")


def fault_of(answer, references):
    item = build_items(rows_of(references), "test", domain_rows=1, items=1)["follow_ups"][0]
    checked = judge(item, answer, ended=True, metric=EXACT, style=DomainStyle.of(references))
    assert checked.value == (checked.fault is None)
    return checked.fault


def suite_of(rows=ROWS, **options):
    plan = CheckPlan(split="test", sizes=SIZES, **options)
    return Suite(plan=plan, rows=rows, metric=EXACT)


def checked(reply, rows=ROWS, tokenizer=None, **options):
    tokenizer = tokenizer or chat_tokenizer("qwen3")
    engine = ScriptedEngine(tokenizer, reply)
    model = Respondent(engine=engine, tokenizer=tokenizer, context=4096)
    return check_conversations(model, replace(suite_of(rows), **options)), engine


@pytest.mark.parametrize("name", STYLES)
def test_a_style_is_recognized_in_new_answers_but_not_in_ordinary_ones(name):
    references, invented = STYLES[name]
    assert DomainStyle.of(references).is_recognizable
    assert {fault_of(text, references) for text in invented} <= {"domain style", "repeat"}
    assert [text for text in ORDINARY if fault_of(text, references)] == []


def test_free_prose_flags_only_repeats_and_says_so():
    rows = read_rows(locate("data", "packaged:health_answers"))
    references = [row.reference for row in rows]
    assert [text for text in ORDINARY if fault_of(text, references)] == []
    assert fault_of(min(references[:2], key=len)[:70], references[:2]) == "repeat"
    assert FREE_PROSE in checked(lambda _: "Yes.", rows)[0].notes


@pytest.mark.parametrize(
    "answer",
    [
        "",
        "<think>\nLet me see what the user",
        "?!?! ... ###",
        "the the the the the",
        "It is \ufffd\ufffd of the thing.",
        "many thanks for sorting that",
        "Card card_fee Pending",
        "ument Kra zzle ption vor blen ische quo Tran ggle mur",
    ],
)
def test_a_broken_answer_is_never_good(answer):
    assert fault_of(answer, STYLES["json"][0]) is not None


@pytest.mark.parametrize("split", SPLITS)
def test_only_the_context_has_the_answer_and_copying_an_instruction_fails(split):
    checks = build_items(ROWS, split, domain_rows=1, items=MAX_CHECK_ITEMS)
    for item in checks["recall"] + checks["obedience"]:
        answers = (f"It is {item.reference}.", f"Well. {item.text}", item.messages[0]["content"])
        style = DomainStyle.of([])
        values = [judge(item, a, ended=True, metric=EXACT, style=style).value for a in answers]
        assert values == [1, 0, item.group == "recall"]
        assert item.reference.lower() not in item.text.lower()
    assert [len(item.messages) for item in checks["recall"][:2]] == [3, 5]


def test_a_row_keeps_its_system_prompt_and_history_and_never_follows_itself():
    turns = [("system", "Classify."), ("user", "Hi"), ("assistant", "Yes?")]
    earlier = [{"role": role, "content": text} for role, text in turns]
    rows = rows_of(["one_a", "two_b", "three_c"], *earlier)
    checks = build_items(rows, "test", domain_rows=3, items=8)
    for name, items in checks.items():
        for item in items:
            assert re.fullmatch("s?(ua)*u", "".join(turn["role"][0] for turn in item.messages))
        if CHECKS[name].kind == "domain":
            for item, row in zip(items, rows, strict=True):
                assert item.messages[0]["content"].startswith("Classify.")
                assert item.messages[-3:] == row.messages[1:]
                assert row.reference not in str(item.messages)
    smaller = build_items(rows, "test", domain_rows=2, items=2)
    assert smaller == {name: items[:2] for name, items in checks.items()}


@pytest.mark.parametrize(
    ("example", "expected"),
    [
        ("where is it", "can i go"),
        ("HELP!", "CAN I GO?"),
        ("What is gout ?", "Can I go ?"),
        ("my PIN is lost.", "can I go?"),
    ],
)
def test_a_near_miss_is_written_like_a_domain_row(example, expected):
    assert written_like("Can I go?", example) == expected


@pytest.mark.parametrize("family", FAMILIES)
def test_every_chat_template_answers_in_one_batch_without_the_known_first_turns(family):
    known = [Reply(row.reference, ended=True) for row in ROWS]
    scores, engine = checked(lambda _: "No.", tokenizer=chat_tokenizer(family), first_turn=known)
    assert scores.values("first_turn") == [1] * 8
    assert (len(engine.sampling), len(engine.prompts)) == (1, 8 * (len(scores.answers) - 1))
    assert ("with_tools" in scores.answers) == any("moonrise_at" in p for p in engine.prompts)


def test_a_template_without_a_system_role_skips_those_checks(monkeypatch):
    tokenizer = chat_tokenizer("qwen3")
    guard = "{%- if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    monkeypatch.setattr(tokenizer, "chat_template", guard + tokenizer.chat_template)
    scores, _ = checked(lambda _: "No.", tokenizer=tokenizer)
    assert CHECKS.keys() - scores.answers.keys() == {
        "unprompted",
        "other_system_prompt",
        "obedience",
        DIALOGUE_DOMAIN,
        DIALOGUE_OTHER,
        *VOICE_CHECKS.values(),
    }


def test_the_answer_after_a_thought_is_judged_and_only_a_significant_loss_warns():
    thought = "<think>\nThis thought is longer than any answer may be.\n</think>\n\n"
    base, _ = checked(lambda _: f"{thought}That is a fine question.")
    model, _ = checked(lambda _: f"{thought}some_label")
    few = replace(model, answers=model.answers | {"follow_ups": model.answers["follow_ups"][:3]})
    checks = compare_conversations({"base": base, "model": few}, "model").checks
    assert checks["follow_ups"].scores == {"base": 0, "model": 1}
    assert [name for name in checks if checks[name].warning] == ["general_requests", "near_misses"]


def scored(**checks):
    answers = {
        name: tuple(CheckedAnswer(item="", turns=(), text="", value=value) for value in values)
        for name, values in ({"first_turn": [1] * 24} | checks).items()
    }
    return ConversationScores(answers=answers)


def test_labels_everywhere_warn_although_the_base_model_often_imitates_them():
    models = {"base": scored(follow_ups=[1] * 4 + [0] * 20), "model": scored(follow_ups=[0] * 24)}
    (warning,) = compare_conversations(models, "model").warnings
    assert "follow-ups is 100%" in warning
    assert compare_conversations(models, "base").warnings == []


@pytest.mark.parametrize(("value", "warns"), [(0.4, False), (0, True)])
def test_rewording_the_models_own_prose_is_no_loss(value, warns):
    models = dict.fromkeys(("base", "model"), scored(after_small_talk=[value] * 24))
    assert compare_conversations(models, "model").warnings
    assert bool(compare_conversations(models, "model", has_references=False).warnings) == warns


def test_a_near_miss_has_the_domains_system_prompt():
    system = {"role": "system", "content": "You work for a bank."}
    rows = [replace(row, messages=(system, *row.messages[-1:])) for row in ROWS]
    (item,) = build_items(rows, "test", domain_rows=1, items=1)["near_misses"]
    assert item.messages[:-1] == (system,)


def test_a_template_that_rejects_earlier_turns_keeps_the_other_checks(monkeypatch):
    tokenizer = chat_tokenizer("qwen3")
    guard = "{%- if messages|length > 2 %}{{ raise_exception('one turn') }}{% endif %}"
    monkeypatch.setattr(tokenizer, "chat_template", guard + tokenizer.chat_template)
    scores, _ = checked(lambda _: "No.", tokenizer=tokenizer)
    table = compare_conversations({"base": scores}, "base")
    assert list(table.checks) == ["first_turn", "with_tools", "near_misses"]


def test_every_validation_item_of_an_ability_can_be_passed_but_not_with_a_label():
    tokenizer = chat_tokenizer("qwen3")
    parse = call_parser(tokenizer)
    unused = Tools(checkout=Path(), sandbox="bubblewrap")  # No probe runs code.

    def score(name, item, text):
        engine = ScriptedEngine(tokenizer, lambda _: text)
        model = Respondent(engine=engine, tokenizer=tokenizer, context=4096)
        (reply,) = model.replies([(item, 200)], 200)
        row = response_row(item, *reply.exchange, tokenizer, parse if item.tools else None)
        return rule_score(PROBES[ABILITIES[name].benchmark], item, row, unused).value

    for name in ABILITIES.keys() - validation.IN_CONVERSATIONS:
        count = 2 if name == "long_context" else ABILITY_ITEMS
        items = validation.validation_items(name, count)
        assert len(items) == count
        for item in items:
            text = item.reference["example"]
            for call in item.reference["checks"].get("calls", ()):
                text = f"<tool_call>\n{json.dumps(call)}\n</tool_call>"
            thought = "<think>\nFirst compare them.\n</think>\n\n" * (name == "thinking")
            assert score(name, item, thought + text) == 1, item.id
            assert score(name, item, "card_arrival") == 0, item.id


def strings_in(tree):
    if isinstance(tree, dict):
        tree = [value for key, value in tree.items() if key not in ("role", "values", "tools")]
    if isinstance(tree, list | tuple):
        return [text for part in tree for text in strings_in(part)]
    return tree.splitlines() if isinstance(tree, str) else []


@cache
def texts_of(source):
    if source in SPLITS:
        names = ABILITIES if source == "validation" else ()
        items = [i for name in names for i in validation.validation_items(name, ABILITY_ITEMS)]
        groups = refusal_items(ROWS, source, MAX_REQUESTS).values()
        requests = [item.text for group in groups for item in group]
        return strings_in([asdict(read_set(source)), requests, [item.messages for item in items]])
    if source == "probes":
        options = ItemOptions(context_tokens=256)
        probes = [get_benchmark(one.benchmark).generate(options) for one in ABILITIES.values()]
        return strings_in([one.messages for items in probes for one in islice(items, MAX_ITEMS)])
    chats = [r["messages"] for n in ABILITIES for r in ability_prompts(n, 300, context_tokens=400)]
    for name in ("calibration_prompts", "general_prompts"):
        chats += [row.messages for row in read_rows(locate("data", f"packaged:{name}"))]
    templates = (files("megadistill.recipes.prompts.abilities") / "templates").iterdir()
    return strings_in([chats, [yaml.safe_load(file.read_text()) for file in templates]])


@pytest.mark.parametrize(
    "sources",
    [SPLITS, ("validation", "calibration"), ("test", "calibration"), ("validation", "probes")],
    ids="-".join,
)
def test_the_sets_share_no_wording(sources):
    ours, theirs = (
        [[{"role": "user", "content": text}] for text in sorted(set(texts_of(source))) if text]
        for source in sources
    )
    first, second = (phrases_of([{"messages": chat} for chat in one]) for one in (ours, theirs))
    assert sorted(first & second) == []
    assert [chat for chat, leaks in zip(ours, find_leaks(ours, theirs), strict=True) if leaks] == []
