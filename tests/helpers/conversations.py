"""Rows that use every part of a conversation record, and what a run trains on when it reads them."""

import json

from megadistill.config.data import DataConfig
from megadistill.data.pools import make_pools
from megadistill.data.tokens.targets import with_target
from tests.helpers.chat_templates import chat_tokenizer


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **fields):
    return {"role": "assistant", "content": text, **fields}


def tool(name):
    parameters = {"type": "object", "properties": {"port": {"type": "string", "default": None}}}
    return {"type": "function", "function": {"name": name, "parameters": parameters}}


def call(name, port, **fields):
    function = {"name": name, "arguments": {"port": port}}
    return assistant("", tool_calls=[{"type": "function", "function": function}], **fields)


def rich_rows(place):
    """Return one row of each kind, by name. Answers that must never be trained on say BAD."""
    result = {"role": "tool", "content": "at noon"}
    tools = [tool("tide")]
    rows = {
        "plain": {"question": f"where is {place}", "answer": "in the north"},
        "alpaca": {
            "system": "be brief",
            "history": [["hello", "good day"]],
            "instruction": f"describe {place}",
            "output": "a small port",
        },
        "reasoning": {"messages": [user(f"why {place}"), assistant("tides", reasoning="the moon")]},
        "inline": {"messages": [user(f"how {place}"), assistant("<think>a map</think>\n\nby sea")]},
        "call": {"messages": [user(f"tide at {place}"), call("tide", place)], "tools": tools},
        "result": {
            "messages": [user(f"flood at {place}"), call("tide", place), result, assistant("noon")],
            "tools": tools,
        },
        "weights": {
            "messages": [
                *(user(f"sail to {place}"), assistant("BAD", weight=0)),
                *(user("once more"), assistant("go west", weight=0.5)),
                *(user("and then"), assistant("drop anchor", weight=2)),
                *(user("and last"), assistant("BAD", weight=0)),
            ]
        },
        "kwargs": {
            "messages": [user(f"is {place} far"), assistant("no")],
            "chat_template_kwargs": {"enable_thinking": False},
        },
        "grouped": {"question": f"who lives in {place}", "answer": "nobody", "split_key": place},
        "preference": {"prompt": f"rate {place}", "chosen": "fine", "rejected": "BAD"},
        "labeled": {"prompt": f"praise {place}", "completion": "BAD", "label": False},
        "masked": {"messages": [user(f"leave {place}"), assistant("BAD", weight=0)]},
    }
    return {name: {"id": f"{name}-{place}", **row} for name, row in rows.items()}


def write_jsonl(file, rows):
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def trained(file, turns="all", **source):
    """Return the sorted (prompt, target, weights) of the training and of the held-out examples."""
    pool = {"turns": turns, "sources": [{"kind": "file", "path": str(file), **source}]}
    config = DataConfig.model_validate({"heldout_fraction": 0.5, "pools": {"p": pool}})
    tokenizer = chat_tokenizer("qwen3")
    pool = make_pools(config, tokenizer, 0, ["p"], max_answered=4096, answered=["p"])["p"]
    sides = [[with_target(p, tokenizer) for p in side] for side in (pool.train, pool.heldout)]
    return [
        sorted((p.token_ids, p.target.token_ids, p.target.weights) for p in side) for side in sides
    ]
