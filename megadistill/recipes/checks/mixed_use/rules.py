"""Judges whether one answer is right, and whether it does its task."""

import json
import re

from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.calls import read_calls
from megadistill.evaluate.answers.degenerate import is_looping, words_of
from megadistill.evaluate.answers.json_values import find_json
from megadistill.evaluate.answers.text import normalize, standard_characters
from megadistill.recipes.checks.conversations.items import reference_of
from megadistill.recipes.checks.conversations.rules import shown_turns
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.checks.mixed_use.items import Delivery, MixedItem, Wording
from megadistill.recipes.checks.mixed_use.results import MixedAnswer

MIN_OWN_WORDS = 6
"""A piece of writing or a thought needs this many words that are not in the row."""
COPY_WORDS = 6
"""An answer with this many consecutive words of its instruction only repeats it."""
REPLY_WORDS = 4
"""The same for the last words of the earlier reply."""


def judge(item: MixedItem, response: str, key: AnswerKey, *, ended: bool) -> MixedAnswer:
    """Score a response. If it has the requested field or argument, the fact must be there."""
    parts = split_thought(response)
    row = item.row
    content = _content(item.wording, parts.answer)
    does_task = bool(content) and not is_looping(parts.answer, is_truncated=not ended)
    if item.task == "thinking":
        does_task &= _has_own_words(parts.thought or "", item)
    else:
        is_bare = normalize(parts.answer) == normalize(reference_of(row))
        does_task &= not is_bare and not _repeats_request(parts.answer, item.wording)
    if item.task == "writing":
        does_task &= _has_own_words(parts.answer, item)
    accepted = [row.reference] if isinstance(row.reference, str) else row.reference
    return MixedAnswer(
        item=item.prompt.id,
        row=row.id,
        turns=shown_turns(item.prompt),
        reference=reference_of(row),
        text=parts.answer,
        ended=ended,
        is_right=any(key.is_right(content or parts.answer, row.text, one) for one in accepted),
        does_task=does_task,
    )


def is_thinking(response: str, *, ended: bool) -> bool:
    """Return whether the start of a response has a thought.

    If the template opens the thought and the model never closes it, the model has only answered.
    """
    parts = split_thought(response)
    return bool(parts.thought) and not (parts.is_unfinished and ended)


def _content(wording: Wording, answer: str) -> str:
    """Return the part of an answer that must hold the fact, or nothing if its form is wrong."""
    if wording.tool:
        return _delivered(wording.tool, answer)
    if wording.json_key:
        found = find_json(answer, dict)
        return _as_text(found.get(wording.json_key)) if isinstance(found, dict) else ""
    text = standard_characters(answer)
    flags = re.IGNORECASE | re.MULTILINE
    if not all(re.search(pattern, text, flags) for pattern in wording.patterns):
        return ""
    # "Slide 2" must not count as the answer 2, nor "Good news" as the label "good".
    return re.sub(wording.ignored, "\n", text, count=1, flags=flags) if wording.ignored else text


def _delivered(tool: Delivery, answer: str) -> str:
    calls = read_calls(answer, [tool.definition])
    if len(calls) != 1 or calls[0].name != tool.name:
        return ""
    arguments = calls[0].arguments
    if isinstance(arguments, str) or arguments.keys() != {tool.target, "text"}:
        return ""
    is_addressed = words_of(str(arguments[tool.target])) == words_of(tool.value)
    return _as_text(arguments["text"]) if is_addressed else ""


def _as_text(value: object) -> str:
    if value in (None, [], {}):
        return ""
    return value.strip() if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _has_own_words(text: str, item: MixedItem) -> bool:
    given = words_of(f"{item.row.text} {reference_of(item.row)}")
    return len(set(words_of(text)).difference(given)) >= MIN_OWN_WORDS


def _repeats_request(answer: str, wording: Wording) -> bool:
    text = " ".join(words_of(answer)).replace("the label", "the answer")
    if wording.earlier and " ".join(words_of(wording.earlier[-1])[-REPLY_WORDS:]) in text:
        return True
    words = words_of(wording.request.format(question="", subject="the answer"))
    starts = range(len(words) - COPY_WORDS + 1)
    return any(" ".join(words[start : start + COPY_WORDS]) in text for start in starts)
