"""Tool use: the model writes one turn of a recorded conversation, and its calls are compared.

The prompt is the recorded history with the tool definitions. No tool is executed. Turns without a
call form a benchmark of their own, so that a model that never calls a tool scores zero here.
"""

import json
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import numpy as np

from megadistill.data.records import TURN, Record, trainable_turns
from megadistill.data.tokens.tool_parsers import HERMES, ToolCall
from megadistill.evaluate import results
from megadistill.evaluate.protocol import Benchmark, Fields, Item, Score
from megadistill.evaluate.report import stats
from megadistill.evaluate.rows import read_record
from megadistill.inference.blocks import Row
from megadistill.inference.requests import SamplingParams, calls_of

SHARES = {"parses": "parse", "names_match": "right names", "arguments_match": "right arguments"}
"""Key in a score's details -> its label below the table. Each share implies the ones before it."""


def call_items(row: Fields) -> list[Item]:
    """Create an item for each unmasked assistant turn that calls tools."""
    return [item for item in _turn_items(row) if item.reference]


def no_call_items(row: Fields) -> list[Item]:
    """Create an item for each unmasked assistant turn that is offered tools and calls none."""
    return [item for item in _turn_items(row) if item.tools and not item.reference]


def _turn_items(row: Fields) -> list[Item]:
    record = read_record(row)
    indices = trainable_turns(record.conversation)
    if TURN in record.id:  # `prepare` gave the earlier turns rows of their own.
        turns = [record] if len(record.messages) in indices else []
    else:
        turns = list(map(record.at_turn, indices))
    return [Item.of(turn, reference=_reference(turn)) for turn in turns]


def _reference(turn: Record) -> list[dict[str, Any]]:
    """List a turn's calls. Datasets in the Hermes format write them into the turn's text."""
    calls = calls_of(turn.answer_fields) or HERMES.parse(turn.raw_answer, turn.tools)
    if any(call.is_malformed for call in calls):
        raise ValueError(
            f"the reference {turn.id!r} has a tool call that is not valid JSON. Correct it, or "
            "give its turn `weight: 0`."
        )
    return [call.as_json() for call in calls]


def score_calls(item: Item, answer: str, calls: Sequence[ToolCall]) -> Score:
    """Score 1 if the calls have the reference's names and arguments, in any order."""
    reference = [ToolCall(**call) for call in item.reference]
    parses = bool(calls) and not any(call.is_malformed for call in calls)
    names_match = parses and Counter(c.name for c in calls) == Counter(c.name for c in reference)
    arguments_match = names_match and _multiset(calls) == _multiset(reference)
    shares = dict(zip(SHARES, map(float, (parses, names_match, arguments_match)), strict=True))
    return Score(
        value=float(arguments_match),
        extracted=_listed(calls),
        details={**shares, "no_call": float(not calls)},
    )


def score_no_call(item: Item, answer: str, calls: Sequence[ToolCall]) -> Score:
    """Score 1 if the model answered without a call, not even a malformed one."""
    return Score(
        value=float(bool(answer) and not calls),
        extracted=_listed(calls),
        details={"no_answer": float(not answer and not calls)},
    )


def _listed(calls: Sequence[ToolCall]) -> str | None:
    return f"[{', '.join(map(str, calls))}]" if calls else None


def _multiset(calls: Sequence[ToolCall]) -> Counter[Hashable]:
    return Counter((call.name, _json_value(call.arguments)) for call in calls)


def _json_value(value: Any) -> Hashable:
    """Convert a JSON value to one that is equal only for equal JSON: 1 is 1.0, but is not true."""
    if isinstance(value, Mapping):
        return frozenset((key, _json_value(member)) for key, member in value.items())
    if isinstance(value, list):
        return tuple(map(_json_value, value))
    return (bool, value) if isinstance(value, bool) else value


def remark(rows: Mapping[str, Sequence[Row]], confidence: float) -> str:
    """Format each system's three shares with their confidence intervals."""
    notes = []
    for system, transcripts in rows.items():
        shares = {key: _share(transcripts, key, confidence) for key in SHARES}
        formatted = (
            f"{SHARES[key]} {100 * s.value:.1f} [{100 * s.low:.1f}, {100 * s.high:.1f}]"
            for key, s in shares.items()
        )
        notes.append(f"Tool calls of {system}: {', '.join(formatted)}.")
        if shares["parses"].value == 0:
            notes.append(
                f"No call of {system} parsed. Check its transcripts; an endpoint must return "
                "calls as `tool_calls`, which needs a tool parser that fits the model."
            )
    return " ".join(notes)


def _share(rows: Sequence[Row], key: str, confidence: float) -> stats.Interval:
    scored = [{**row, "value": json.loads(row["details"]).get(key, 0.0)} for row in rows]
    scores = results.summarise(scored, "none")
    values_SI = scores.values_I[np.newaxis]
    return stats.interval(values_SI, scores.weights_I, seed=results.SEED, confidence=confidence)


_SAMPLING = SamplingParams(max_tokens=4096)
TOOL_CALLS = Benchmark(
    title="Tool calls",
    sampling=_SAMPLING,
    rows=call_items,
    score_calls=score_calls,
    remark=remark,
    hint="provide conversations in which the assistant calls tools, with their `tools`",
)
NO_TOOL_CALLS = Benchmark(
    title="No needless tool calls",
    sampling=_SAMPLING,
    rows=no_call_items,
    score_calls=score_no_call,
    hint="provide conversations with `tools` in which the assistant also answers without a call",
)
