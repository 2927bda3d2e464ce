"""Shortens a teacher's own conversation along with the student's.

A teacher that still saw the turns which the student has lost would teach it to invent them.
"""

from collections.abc import Sequence
from itertools import chain

from megadistill.config.rows import Message, TeacherPrompt


def without_lost_turns(
    prompt: TeacherPrompt, lost: Sequence[Message], kept: Sequence[Message]
) -> TeacherPrompt:
    """Remove the exchanges that the student has `lost` from a teacher's prompt.

    An exchange is a user turn with all that follows it before the next one. It is recognized by its
    first turn, since the teacher may see another reply. The teacher keeps its system message, its
    last exchange, those that the student never had, and repetitions that the student has `kept`.
    """
    if isinstance(prompt, str):  # It only replaces the last user turn of the student's prompt.
        return prompt
    messages = prompt["messages"]
    first = 1 if messages[0]["role"] == "system" else 0
    exchanges = _exchanges(messages[first:])
    openings = {_texts(exchange)[0] for exchange in _exchanges(lost)}
    unmatched = [_texts(exchange) for exchange in _exchanges(kept)[:-1]]
    remaining = exchanges[-1:]
    for exchange in reversed(exchanges[:-1]):
        texts = _texts(exchange)
        if texts in unmatched:
            unmatched.remove(texts)
        elif texts[0] in openings:
            continue
        remaining.append(exchange)
    return {**prompt, "messages": [*messages[:first], *chain(*reversed(remaining))]}


def _exchanges(turns: Sequence[Message]) -> list[list[Message]]:
    exchanges: list[list[Message]] = []
    for turn in turns:
        if turn["role"] == "user" or not exchanges:
            exchanges.append([])
        exchanges[-1].append(turn)
    return exchanges


def _texts(turns: Sequence[Message]) -> list[tuple[str, str]]:
    return [(turn["role"], turn["content"]) for turn in turns]
