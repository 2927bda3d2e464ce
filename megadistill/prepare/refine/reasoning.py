"""Decides what becomes of an answer's reasoning when the answer is rewritten.

Reasoning is the answer's `reasoning_content`, or the thought in its text. It was written for the
original answer and no stage checks it against the new one, so `input.reasoning` must allow a
rewrite.
"""

from dataclasses import replace

from megadistill.data.records import Record
from megadistill.data.tokens.thoughts import leading_thought

FIELD = "reasoning_content"


def has_reasoning(record: Record) -> bool:
    """Return whether the record's answer has reasoning that is not blank."""
    return bool(record.answer_fields.get(FIELD, "").strip() or leading_thought(record.raw_answer))


def without_reasoning(record: Record) -> Record:
    """Return the record with only the visible part of its answer."""
    fields = {name: value for name, value in record.answer_fields.items() if name != FIELD}
    answer = record.raw_answer.removeprefix(leading_thought(record.raw_answer))
    return replace(record, answer=answer, answer_fields=fields)


def with_answer(record: Record, answer: str, *, keep_reasoning: bool) -> Record:
    """Return the record with another answer. The original answer always keeps its reasoning."""
    if answer == record.answer:
        return record
    if keep_reasoning:
        return replace(record, answer=leading_thought(record.raw_answer) + answer)
    return replace(without_reasoning(record), answer=answer)
