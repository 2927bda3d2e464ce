"""Refinement shows its models the whole prompt, and writes rows that keep the whole record."""

import json
import re

import pyarrow.parquet as pq
import pytest

from megadistill.config.refine import InputConfig
from megadistill.inference.blocks import write_rows
from megadistill.prepare.refine import pipeline
from megadistill.prepare.refine.records import (
    RECORD_COLUMNS,
    load_records,
    read_records,
    write_records,
)
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.conversations import assistant, rich_rows, tool, trained, user, write_jsonl
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.prepare.refine.world import is_judged, make_world

pytestmark = pytest.mark.integration

ROWS = rich_rows("Oban")
TOKENIZER = chat_tokenizer("qwen3")


def restate(prompt):
    match = re.search(r"answer:\n(?:.*</think>)?(.*?)Using the", prompt, re.DOTALL)
    return f"indeed {match[1].strip()}" if match else "indeed"


def qwen_world(path, patch, rows, **changes):
    """Build a refinement whose model has Qwen3's behavior, and whose filter passes everything."""
    world = make_world(path, patch, list(rows), shards={"count": 1}, **changes)
    TOKENIZER.save_pretrained(path / "model")
    config = json.loads((path / "model" / "config.json").read_text())
    (path / "model" / "config.json").write_text(json.dumps(config | {"vocab_size": 1024}))
    world.engine.tokenizer = TOKENIZER
    world.engine.reply = restate
    world.tree["filter"]["tau"] = -1
    world.tree["rewrite"]["max_prompt_tokens"] = 2048
    return world


def test_refined_rows_train_like_the_source_apart_from_their_new_answers(tmp_path, monkeypatch):
    rows = [row for place in ("Oban", "Wick", "Hull") for row in rich_rows(place).values()]
    world = qwen_world(tmp_path, monkeypatch, rows)
    summary = world.run()
    assert summary["rejected"] == {"masked": 6}
    assert summary["kept_original"] == {"reasoning": 6, "tool_call": 3}
    original = trained(tmp_path / "input.jsonl")
    assert all(original)
    for row in rows:
        if row["id"].startswith(("result", "weights", "kwargs")):
            turn = row["messages"][5 if row["id"].startswith("weights") else -1]
            turn["content"] = f"indeed {turn['content']}"
        for name in row.keys() & {"answer", "output", "chosen"}:
            row[name] = f"indeed {row[name]}"
    refined = trained(write_jsonl(tmp_path / "expected.jsonl", rows))
    for name, prompt in (("refined.jsonl", "question"), ("refined.parquet", "messages")):
        assert trained(world.root / name, prompt=prompt, answer="original") == original
        assert trained(world.root / name, prompt=prompt, answer="answer") == refined


def test_every_model_sees_the_system_prompt_tools_calls_and_results(tmp_path, monkeypatch):
    row = ROWS["result"] | {"system": "be brief", "enable_thinking": False}
    endpoint = Endpoint(lambda _, body: "<score>1</score>" if is_judged(body) else "at twelve")
    models = {"strong": endpoint_tree(endpoint.url)}
    fusion = {"model": "strong", "judges": ["strong"]}
    world = qwen_world(tmp_path, monkeypatch, [row], models=models, fusion=fusion)
    try:
        world.run()
    finally:
        endpoint.stop()
    (prompt,) = world.engine.prompts
    request = user(re.search(r"flood at Oban.*exists\.", prompt, re.DOTALL)[0])
    assert prompt == TOKENIZER.apply_chat_template(
        [{"role": "system", "content": "be brief"}, request, *row["messages"][1:-1]],
        tools=row["tools"],
        enable_thinking=False,
        add_generation_prompt=True,
        tokenize=False,
    )
    assert len(endpoint.bodies) == 2
    for body in endpoint.bodies:
        text = body["messages"][-1]["content"]
        assert re.search(r"parameters.*be brief.*flood at Oban.*tide.*Oban.*at noon", text, re.S)


def test_reasoning_is_kept_with_a_new_answer_or_dropped_only_on_request(
    tmp_path, monkeypatch, caplog
):
    world = qwen_world(tmp_path, monkeypatch, [ROWS["reasoning"], ROWS["inline"]])
    thought = {"reasoning_content": "the moon"}
    inline = "<think>a map</think>\n\n"
    expected = {
        "skip": ["tides", thought, f"{inline}by sea"],
        "keep": ["indeed tides", thought, f"{inline}indeed by sea"],
        "drop": ["indeed tides", None, "indeed by sea"],
    }
    for mode, answers in expected.items():
        caplog.clear()
        world.run(input=world.tree["input"] | {"reasoning": mode})
        first, second = world.refined()
        assert [first["answer"], first.get("answer_fields"), second["answer"]] == answers
        assert (first["original_fields"], second["original"]) == (thought, f"{inline}by sea")
        assert ("input.reasoning" in caplog.text) == (mode == "skip")
    assert len(world.engine.prompts) == 2


def test_a_stored_refinement_repeats_only_the_rows_that_were_read_incompletely(
    tmp_path, monkeypatch
):
    chat = {"id": "chat", "messages": [user("is it far"), assistant("no")]}
    weighted = [user("hello"), assistant("good day", weight=1), user("where"), assistant("here")]
    rows = [
        {"id": "weighted", "messages": weighted},
        ROWS["plain"] | {"system": "be brief"},
        chat | {"id": "tools", "tools": [tool("tide")]},
        chat,
    ]
    world = qwen_world(tmp_path, monkeypatch, rows)

    def write_as_0_2(file, records):
        """Store the records without system prompts, tools and weights, in 0.2's columns."""
        stored = []
        for record in records:
            turns = [{"role": t["role"], "content": t["content"]} for t in record.messages]
            messages = json.dumps([turn for turn in turns if turn["role"] != "system"])
            values = {"id": record.id, "messages": messages, "answer": record.answer}
            stored.append(values | {"index": record.index, "problem": None})
        write_rows(file, stored, {k: v for k, v in RECORD_COLUMNS.items() if k != "extras"})

    with monkeypatch.context() as patch:
        patch.setattr(pipeline, "write_records", write_as_0_2)
        world.run()
    assert not re.search("be brief|tide", "".join(world.engine.prompts))
    world.engine.prompts.clear()
    world.run()
    with_system, with_tools = world.engine.prompts
    assert "be brief" in with_system
    assert "tide" in with_tools
    assert world.refined()[0]["messages"] == weighted[:-1]
    world.run()
    assert world.runs == []


def test_the_nll_scores_the_turn_that_the_template_renders(tmp_path, monkeypatch):
    rows = [ROWS[name] for name in ("result", "reasoning", "call")]
    world = qwen_world(tmp_path, monkeypatch, rows, diagnose={"sample": 3})
    scored = set()

    def mean_nll(sequences):
        scored.update((TOKENIZER.decode(ids), TOKENIZER.decode(ids[-n:])) for ids, n in sequences)
        return [1.0] * len(sequences)

    monkeypatch.setattr(world.engine, "mean_nll", mean_nll)
    monkeypatch.setattr("megadistill.prepare.refine.diagnosing.write_report", lambda *_: None)
    world.run()
    expected = set()
    for row, answer in ((rows[0], "noon"), (rows[0], "indeed noon"), (rows[1], "tides")):
        chat = [*row["messages"][:-1], assistant(answer)]
        text = TOKENIZER.apply_chat_template(chat, tools=row.get("tools"), tokenize=False).rstrip()
        expected.add((text, f"<think>\n\n</think>\n\n{answer}<|im_end|>"))
    assert scored == expected


def test_a_set_of_tool_calls_is_passed_through(tmp_path, monkeypatch):
    world = qwen_world(tmp_path, monkeypatch, [ROWS["call"]], diagnose={})
    world.run()
    assert world.engine.prompts == []
    (row,) = pq.read_table(world.root / "provenance.parquet").to_pylist()
    assert (row["decision"], row["reason"]) == ("original", "tool_call")


def test_stored_records_keep_every_part(tmp_path):
    file = write_jsonl(tmp_path / "in.jsonl", ROWS.values())
    records, _ = read_records(InputConfig(path=str(file)))
    write_records(tmp_path / "records.parquet", records)
    assert load_records(tmp_path / "records.parquet") == records


def test_rows_with_one_id_and_different_tools_are_both_kept(tmp_path):
    rows = [ROWS["plain"] | {"tools": [tool(name)]} for name in ("tide", "wind", "tide")]
    file = write_jsonl(tmp_path / "in.jsonl", rows)
    records, rejected = read_records(InputConfig(path=str(file)))
    assert [record.tools for record in records] == [(tool("tide"),), (tool("wind"),)]
    assert [row.row for row in rejected] == [3]
