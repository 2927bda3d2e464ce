"""Extracts the parts of a record's prompt that are searched, compared and counted."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from megadistill.common.utils.hashing import content_hash
from megadistill.config.rows import Message
from megadistill.data.records import Record
from megadistill.prepare.refine.answer_measures import words_of


def prompt_text(record: Record) -> str:
    """Return the text to search for benchmark items: all turns, with their reasoning and calls."""
    if isinstance(record.prompt, str):
        return record.bare_text
    return "\n".join(_turn_texts(record))


def exact_parts(record: Record) -> str:
    """Hash what two records must share exactly to be near duplicates. Empty for plain records.

    A system message may hold the passage or the persona that tells two records apart. A masked
    record never displaces one with a usable answer.
    """
    tools = sorted(json.dumps(tool, sort_keys=True) for tool in record.tools)
    calls = [call["function"] for turn in record.messages for call in turn.get("tool_calls", ())]
    system = [turn["content"].split() for turn in record.messages if turn["role"] == "system"]
    parts = [system, tools, calls, record.template_kwargs, record.masked]
    return content_hash(parts) if any(parts) else ""


def as_context(turns: Iterable[Message]) -> tuple[Message, ...]:
    """Mask the assistant's turns, so that a run does not train on them."""
    return tuple({**turn, "weight": 0} if turn["role"] == "assistant" else turn for turn in turns)


def num_words(record: Record) -> int:
    """Count the words of a prompt, including its tool definitions."""
    texts = [*_turn_texts(record), *_strings(record.tools)]
    return sum(len(words_of(text)) for text in texts)


def _turn_texts(record: Record) -> Iterator[str]:
    for turn in record.messages:
        yield turn.get("reasoning_content", "")
        yield turn["content"]
        for call in turn.get("tool_calls", ()):
            yield from _strings(call["function"])


def _strings(value: Any) -> Iterator[str]:
    """Yield the scalars in a JSON value as text, which JSON's escapes would distort."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _strings(item)
    else:
        yield str(value)
