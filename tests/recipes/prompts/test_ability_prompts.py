"""The prompts that `recover` adds are varied and valid, and share no template with the probes."""

import json
import re
from collections import Counter
from functools import cache
from itertools import groupby, islice

import jsonschema
import py3langid
import pytest

from megadistill.common.locate import locate
from megadistill.config.data import FileSource, PoolConfig
from megadistill.data.sources import read_pool
from megadistill.data.tokens.template import render
from megadistill.evaluate.abilities import ABILITIES, MAX_ITEMS
from megadistill.evaluate.benchmarks import get_benchmark
from megadistill.evaluate.protocol import ItemOptions
from megadistill.prepare.overlap import grams
from megadistill.recipes.prompts.abilities import ability_prompts
from megadistill.recipes.prompts.abilities.grammar import read_templates
from megadistill.types import ChatOptions
from tests.helpers.chat_templates import FAMILIES, chat_tokenizer

SHARED_WORDS = 6
SHARED_CHARACTERS = 8
UNSPACED = re.compile("[\u0e00-\u0e7f\u3040-\u30ff\u4e00-\u9fff]")


@cache
def rows_of(name):
    return ability_prompts(name, 2000 if "tool" in name else 600, context_tokens=400)


def functions_of(rows):
    return {t["function"]["name"]: t["function"] for row in rows for t in row.get("tools", ())}


def read_records(path):
    return list(read_pool(PoolConfig(sources=[FileSource(path=str(path), ignore=("kind",))])))


@pytest.mark.parametrize("name", ABILITIES)
def test_every_ability_has_hundreds_of_distinct_prompts(name):
    rows = rows_of(name)
    contents = {json.dumps([row["messages"], row.get("tools")]) for row in rows}
    assert len(contents) == len({row["id"] for row in rows}) == len(rows) >= 400
    for row in rows:
        roles = "".join(turn["role"][0] for turn in row["messages"])
        assert re.fullmatch("s?u(a[ut])*", roles)
        for turn in row["messages"]:
            assert turn["content"] or turn["tool_calls"]
            assert not re.search(r"[<|]|[^-=]>|\\n| // ", turn["content"])


@pytest.mark.parametrize("name", ABILITIES)
def test_a_smaller_count_gives_a_prefix_and_another_seed_other_rows(name):
    first = ability_prompts(name, 12, context_tokens=400)
    assert first == rows_of(name)[:12]
    others = [row["messages"] for row in ability_prompts(name, 12, seed=1, context_tokens=400)]
    assert sum(row["messages"] in others for row in first) <= 2


@pytest.mark.parametrize("name", ABILITIES)
def test_rows_are_read_unchanged_and_render_in_every_chat_template(name, tmp_path):
    rows = rows_of(name)[:600]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    for row, record in zip(rows, read_records(tmp_path / "rows.jsonl"), strict=True):
        assert list(record.messages) == row["messages"]
        assert list(record.tools) == row.get("tools", [])
        # These two templates have no tools.
        for family in FAMILIES.keys() - ({"gemma", "phi"} if record.tools else set()):
            options = ChatOptions(tools=record.tools)
            tokenizer = chat_tokenizer(family)
            text = render(record.messages, tokenizer, options, add_generation_prompt=True)
            assert row["messages"][-1]["content"] in text
            assert all(tool in text for tool in functions_of([row]))


def test_an_unknown_ability_is_rejected():
    with pytest.raises(ValueError, match=r"'juggling'.*tool_calls"):
        ability_prompts("juggling", 1)


def test_rows_end_before_word_problems_crowd_out_the_other_templates():
    rows = ability_prompts("language", 100_000)
    with_numbers = [row for row in rows if re.search(r"\d", row["messages"][-1]["content"])]
    assert len(with_numbers) < len(rows) / 3


def test_prompts_go_through_all_languages_in_turn():
    languages = list(read_templates("language")["prompts"])
    assert len(languages) >= 14
    rows = rows_of("language")[: 6 * len(languages)]
    for start, language in enumerate(languages):
        text = " ".join(row["messages"][-1]["content"] for row in rows[start :: len(languages)])
        assert py3langid.classify(text)[0] == language


def test_every_tool_has_a_valid_schema_that_its_call_satisfies():
    rows = rows_of("tool_calls")
    functions = functions_of(rows)
    turns = [turn for row in rows for turn in row["messages"] if "tool_calls" in turn]
    calls = functions_of({"tools": turn["tool_calls"]} for turn in turns)
    assert len(calls) == len(functions) >= 60
    for name, call in calls.items():
        jsonschema.validate(call["arguments"], functions[name]["parameters"])


@pytest.mark.parametrize("name", ["tool_calls", "no_tool_calls"])
def test_twelve_rows_share_four_tool_sets_and_include_a_result(name):
    rows = rows_of(name)[:12]
    assert [len(tools) for tools, _ in groupby(row["tools"] for row in rows)] == [1, 2, 1, 3]
    assert len(functions_of(rows)) == 7
    assert Counter(row["messages"][-1]["role"] for row in rows) == {"user": 11, "tool": 1}


@pytest.mark.parametrize("context_tokens", [1024, 8192])
def test_documents_scale_with_the_context_and_have_four_questions(context_tokens):
    rows = ability_prompts("long_context", 36, context_tokens=context_tokens)
    texts = [row["messages"][0]["content"] for row in rows]
    assert all(0.8 < len(text) / context_tokens < 4.5 for text in texts)  # Characters per token.
    assert [len(list(same)) for _, same in groupby(text[:700] for text in texts)] == [4] * 9


def test_questions_ask_only_for_what_every_entry_states():
    for kind in read_templates("long_context")["documents"].values():
        assert all("<key>" in text for text in [*kind["entries"].splitlines(), *kind["details"]])
        assert set(re.findall(r"<(\w+)>", " ".join(kind["details"]))) == {"key"}


def phrases_of(rows):
    """Return the long n-grams of all texts, and short final turns whole. All numbers are equal."""
    finals = {row["messages"][-1]["content"] for row in rows}
    texts = {turn["content"] or "" for row in rows for turn in row["messages"]}
    texts |= {function["description"] for function in functions_of(rows).values()}
    phrases = set()
    for text in texts:
        plain = re.sub(r"\d+", "0", text.casefold())
        # `\w` alone would split Hindi words at their vowel signs.
        words = re.findall("[\\w'\u0900-\u0963]+", plain)
        units, size = words, SHARED_WORDS
        if UNSPACED.search(plain):
            units, size = list("".join(words)), SHARED_CHARACTERS
        if len(units) >= size:
            phrases.update(grams(units, size))
        elif text in finals:
            phrases.add(" ".join(units))
    return {phrase for phrase in phrases if phrase.strip("0 ")}


@pytest.fixture(scope="module")
def probe_rows():
    return [
        {"messages": item.messages, "tools": item.tools}
        for ability in ABILITIES.values()
        for seed in range(2)
        for item in islice(
            get_benchmark(ability.benchmark).generate(ItemOptions(seed=seed, context_tokens=256)),
            MAX_ITEMS,
        )
    ]


def test_the_probes_share_no_phrase_with_the_prompts(probe_rows):
    rows = [row for name in ABILITIES for row in rows_of(name)]
    assert sorted(phrases_of(rows) & phrases_of(probe_rows)) == []


def test_the_probes_share_no_tool_name_with_the_prompts(probe_rows):
    ours, theirs = (
        {re.sub("[^a-z]", "", name.lower()) for name in functions_of(rows)}
        for rows in (rows_of("tool_calls"), probe_rows)
    )
    assert theirs
    assert not ours & theirs


def test_the_probes_share_no_phrase_with_the_packaged_general_prompts(probe_rows):
    rows = [
        {"messages": record.messages}
        for name in ("calibration_prompts", "general_prompts")
        for record in read_records(locate("data", f"packaged:{name}"))
    ]
    assert sorted(phrases_of(rows) & phrases_of(probe_rows)) == []
