"""Preparation keeps every part of a conversation, and compares prompts with all of their parts."""

import json
from unittest.mock import patch

import pytest

from megadistill.config import PrepareConfig, parse
from megadistill.data.overlap import Overlap
from megadistill.prepare.pipeline import run_preparation
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.conversations import assistant, call, rich_rows, tool, trained, user, write_jsonl

ROWS = [row for place in ("Oban", "Wick", "Hull", "Cork") for row in rich_rows(place).values()]


def prepare(path, rows, recipe=None, part=None, **settings):
    """Prepare `rows`, and return the card's counts by part and the rows of the last output."""
    source = {"files": [str(write_jsonl(path / "in.jsonl", rows))]}
    tree = {"name": "out", "output_dir": str(path), "heldout_fraction": 0.5, **settings}
    if recipe is None:
        tree["recipe"] = {"kind": "mixture", "parts": {"only": {"source": source, **(part or {})}}}
    else:
        tree["recipe"] = {"kind": "conversations", "source": source, "reserve": 1, **recipe}
        tree["sft_name"] = "sft"
    run_preparation(parse(PrepareConfig, tree))
    lines = (path / f"{tree.get('sft_name', 'out')}.jsonl").read_text().splitlines()
    return json.loads((path / "out.card.json").read_text())["parts"], list(map(json.loads, lines))


@pytest.mark.parametrize("turns", ["last", "all"])
def test_the_prepared_file_trains_the_same_tokens_on_the_same_side_as_its_source(tmp_path, turns):
    counts, rows = prepare(tmp_path, ROWS, duplicates=None)
    expected = trained(tmp_path / "in.jsonl", turns)
    assert all(expected)
    assert trained(tmp_path / "out.jsonl", turns) == expected
    assert trained(tmp_path / "out.jsonl", turns, prompt="messages", answer="answer") == expected
    assert not any("BAD" in (row["answer"] or "") for row in rows)
    heldout = [row for row in rows if row["split"] == "heldout"]
    assert counts["only"]["heldout"] == len(heldout)
    if turns == "last":  # The column follows each row's own key, before a run joins related rows.
        with patch("megadistill.data.pools.find_overlap", return_value=Overlap()):
            _, by_own_key = trained(tmp_path / "in.jsonl", turns)
        assert sum(row["answer"] is not None for row in heldout) == len(by_own_key)


def test_one_example_per_turn_trains_what_all_turns_of_the_source_do(tmp_path):
    chats = [row for row in ROWS if "messages" in row]
    longest = {"messages": [user("on"), assistant("and on")] * 9}
    recipe = {"messages": "messages", "sft_turns": "all"}
    counts, rows = prepare(tmp_path, [longest, *chats], recipe, duplicates=None)
    expected = trained(write_jsonl(tmp_path / "chats.jsonl", chats))
    for turns in ("last", "all"):
        assert trained(tmp_path / "sft.jsonl", turns) == expected
    assert "BAD" not in {row["answer"] for row in rows}
    assert counts["sft"]["heldout"] == len(expected[1])
    assert list(counts["sft"]["excluded"].values()) == [4]  # The rows whose only answer is masked.


def test_short_conversations_and_answers_to_no_question_are_counted(tmp_path):
    long = [user("one"), assistant("a"), assistant("b"), user("two"), assistant("c")]
    chats = [[user("on"), assistant("and on")] * 9, long, [user("three"), assistant("d")]]
    recipe = {"min_turns": 3, "sft_turns": "all"}
    counts, rows = prepare(tmp_path, [{"conversations": chat} for chat in chats], recipe)
    assert [row["answer"] for row in rows] == ["a", "c"]
    assert list(counts["sft"]["excluded"].values()) == [1, 1]


def test_a_plain_row_has_no_further_columns(tmp_path):
    _, (row,) = prepare(tmp_path, [rich_rows("Oban")["plain"]])
    assert list(row) == ["id", "messages", "answer", "part", "split"]


def test_duplicates_need_the_same_tools_calls_and_template_variables(tmp_path):
    chat = [user("when is the tide high"), assistant("noon")]
    many = [tool(f"gauge_{number}") for number in range(50)]
    result = {"role": "tool", "content": "noon"}
    rows = [
        {"messages": chat, "label": False},
        {"messages": chat},
        {"messages": chat, "enable_thinking": False},
        {"messages": chat, "tools": [tool("tide")]},
        {"messages": chat, "tools": many},
        {"messages": [user("is the wind strong"), chat[1]], "tools": many},
        *({"messages": [chat[0], call("tide", port), result, chat[1]]} for port in "ab"),
    ]
    counts, _ = prepare(tmp_path, [*rows, {"messages": chat, "tools": many[::-1]}])
    assert (counts["only"]["kept"], counts["only"]["near_duplicates"]) == (len(rows), 1)


def test_a_benchmark_item_is_found_in_any_part_of_a_prompt(tmp_path):
    text = "which of these\nports lies closest to the northern tip of the island"
    item = {"question": text, "options": {"A": "x", "B": "y"}, "answer_idx": "A"}
    check = {"benchmarks": {"medqa": str(write_jsonl(tmp_path / "medqa.jsonl", [item]))}}
    text += " x y"
    end = [{"role": "tool", "content": "Wick"}, assistant("Wick")]
    rows = [
        {"system": text, "question": "well then", "answer": "Wick"},
        {"messages": [user("look it up"), call("search", text), *end]},
        {"messages": [user("look again"), call("search", "ports"), *end]},
    ]
    counts, _ = prepare(tmp_path, rows, contamination=check)
    assert (counts["only"]["kept"], counts["only"]["contaminated"]) == (1, {"medqa": 2})


def test_a_prompt_is_measured_with_its_tools(tmp_path):
    tokenizer = chat_tokenizer("qwen3")
    tokenizer.save_pretrained(tmp_path / "model")
    (tmp_path / "model" / "config.json").write_text(json.dumps({"vocab_size": len(tokenizer)}))
    row = rich_rows("Oban")["result"]
    counts, _ = prepare(tmp_path, [row], tokenizer=str(tmp_path / "model"))
    expected = tokenizer.apply_chat_template(
        row["messages"][:-1], tools=row["tools"], add_generation_prompt=True, return_dict=False
    )
    assert counts["only"]["prompt_length"]["most"] == len(expected)


@pytest.mark.parametrize("prompts_only", [False, True])
def test_a_conversation_can_end_at_its_first_unmasked_call(tmp_path, prompts_only):
    result = {"role": "tool", "content": "noon"}
    prompt = [user("when is the tide"), call("tide", "BAD", weight=0), result]
    chat = [*prompt, call("tide", "Oban"), result, assistant("noon")]
    part = {"until_tool_call": True, "prompts_only": prompts_only}
    _, (row,) = prepare(tmp_path, [{"messages": chat}], part=part)
    assert (row["id"], row["messages"]) == ("only-in-1", prompt)
    expected = None if prompts_only else {"tool_calls": chat[3]["tool_calls"]}
    assert row.get("answer_fields") == expected


def test_an_answer_after_a_call_without_a_result_keeps_that_call(tmp_path):
    chats = [[user(f"tide {n}"), call("tide", "Oban"), assistant("I asked")] for n in range(4)]
    prepare(tmp_path, [{"messages": chat} for chat in chats])
    found = trained(tmp_path / "out.jsonl", prompt="messages", answer="answer")
    assert found == trained(tmp_path / "in.jsonl")


def test_unused_fields_are_reported_once_unless_the_recipe_filters_on_them(tmp_path, caplog):
    rows = [{"question": q, "answer": "a", "hint": "north", "passage": "p"} for q in ("why", "how")]
    prepare(tmp_path, rows, part={"where": {"passage": "p"}})
    (warning,) = caplog.messages
    assert "recipe.parts.only" in warning
    assert "'hint'" in warning
    assert "'passage'" not in warning


def test_repeated_ids_get_a_suffix(tmp_path):
    rows = [{"id": 1, "question": text, "answer": "a"} for text in ("why", "how")]
    _, found = prepare(tmp_path, rows, part={"row": {"id": "id"}})
    assert [row["id"] for row in found] == ["only-1", "only-1~2"]
