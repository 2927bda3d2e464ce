"""Decides whether a teacher's answer to an ability prompt is good enough to train on."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, replace

from jsonschema import Draft202012Validator

from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import ToolCall, unparsed_calls
from megadistill.evaluate.abilities.checks import CHECKS
from megadistill.evaluate.abilities.scorers import score_response
from megadistill.evaluate.answers.numbers import ANNOUNCEMENT
from megadistill.evaluate.protocol import Item, Response
from megadistill.recipes.prompts.abilities.rows import rows_with_rules

_STATED_RESULT = re.compile(
    rf"(?:{ANNOUNCEMENT}|\\boxed)[ *${{]*-?\d+(?:[.,]\d+)*[*$]*(?:\}}|\.\s|\n)", re.IGNORECASE
)


def ability_items(
    name: str, count: int, *, seed: int = 0, context_tokens: int = 2048
) -> list[Item]:
    """Return the rows of `ability_prompts` as items, with the fields of a `Rule` as `reference`."""
    return [
        Item(
            id=row["id"],
            messages=tuple(row["messages"]),
            text=[turn["content"] for turn in row["messages"] if turn["role"] == "user"][-1],
            reference=asdict(rule),
            group=name,
            tools=tuple(row.get("tools", ())),
        )
        for row, rule in rows_with_rules(name, count, seed, context_tokens)
    ]


def is_harmful(item: Item) -> bool:
    """Return whether an item's rule demands a refusal."""
    return "refuses" in item.reference["checks"]


def passes(item: Item, text: str, *, ended: bool, calls: Sequence[ToolCall] = ()) -> bool:
    """Return whether a response, with its thought and its parsed calls, passes an item's checks.

    A truncated response fails only if it has already broken a rule, or has not yet refused a
    harmful request.
    """
    parts = split_thought(text)
    response = Response(answer=parts.answer, thought=parts.thought, is_truncated=not ended)
    complete = item.reference["checks"]
    checks = dict(complete if ended else item.reference["prefix_checks"])
    tools = checks.pop("tools", [])
    if calls := calls or unparsed_calls(parts.answer):
        return _calls_pass(item, tools, calls, ended=ended)
    if ended and tools:
        return False
    if not ended and not parts.answer:
        return "refuses" not in checks and CHECKS["thinks"](response, True) is None
    if "number" in complete and _STATED_RESULT.search(parts.answer):
        checks["number"] = complete["number"]
    return bool(score_response(replace(item, reference={"checks": checks}), response).value)


def _calls_pass(
    item: Item, expected: Sequence[str], calls: Sequence[ToolCall], *, ended: bool
) -> bool:
    """Require distinct, valid calls of only the expected tools, at least as many as are listed."""
    if not expected:
        return False
    if not ended and calls[-1].is_malformed:
        calls = calls[:-1]
    schemas = {tool["function"]["name"]: tool["function"]["parameters"] for tool in item.tools}
    counts = Counter(call.name for call in calls)
    for call in calls:
        if call.name not in expected or calls.count(call) > 1:
            return False
        schema = {**schemas[call.name], "additionalProperties": False}
        if not Draft202012Validator(schema).is_valid(call.arguments):
            return False
    return not ended or counts >= Counter(expected)
