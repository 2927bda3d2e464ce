"""Decides what becomes of an answer's reasoning when the answer is rewritten.

Reasoning is the answer's `reasoning_content`, or its text up to `</think>`. It was written for the
original answer and no stage checks it against the new one, so `input.reasoning` must allow a
rewrite.
"""

import re
from dataclasses import replace

from megadistill.data.records import Record

FIELD = "reasoning_content"
_INLINE = re.compile(r"\s*(?:<think>)?(.*)</think>\s*", re.DOTALL)


def has_reasoning(record: Record) -> bool:
    """Return whether the record's answer has reasoning that is not blank."""
    return bool(record.answer_fields.get(FIELD, "").strip() or _inline_reasoning(record))


def without_reasoning(record: Record) -> Record:
    """Return the record with only the visible part of its answer."""
    fields = {name: value for name, value in record.answer_fields.items() if name != FIELD}
    answer = record.raw_answer.removeprefix(_inline_reasoning(record))
    return replace(record, answer=answer, answer_fields=fields)


def with_answer(record: Record, answer: str, *, keep_reasoning: bool) -> Record:
    """Return the record with another answer. The original answer always keeps its reasoning."""
    if answer == record.answer:
        return record
    if keep_reasoning:
        return replace(record, answer=_inline_reasoning(record) + answer)
    return replace(without_reasoning(record), answer=answer)


def _inline_reasoning(record: Record) -> str:
    """Return the reasoning block that the answer starts with, including its tags, or else ''."""
    match = _INLINE.match(record.raw_answer) if "</think>" in record.raw_answer else None
    return match[0] if match and match[1].strip() else ""
