"""Gives records their sampled answers, and writes rows in the form that a run reads."""

import json
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.data.records import Record
from megadistill.data.rows.conversion import extra_columns
from megadistill.data.tokens.template import REASONING, ChatTemplate
from megadistill.data.tokens.thoughts import split_thought
from megadistill.inference.call_format import verbatim
from megadistill.recipes.pipeline.mixture.responses import SampledResponse
from megadistill.recipes.prompts.contexts import PairedRow

TEACHER_CONTEXT = {"kind": "column", "name": "teacher"}
"""The setting with which a branch reads what `write_rows` has stored for its teacher."""
UNKNOWN = "..."
"""Stands for an answer that is empty, or that has not been sampled."""


def as_earlier_turn(record: Record, max_tokens: int, template: ChatTemplate) -> Record:
    """Shorten an answer and drop its thought. Some answer remains, or the contexts would change."""
    empty = "" if record.answer_fields.get("tool_calls") else UNKNOWN
    answered = replace(record, answer=split_thought(record.raw_answer).answer or empty)
    return _shortened(answered, max_tokens, template)


def with_response(record: Record, response: SampledResponse, template: ChatTemplate) -> Record:
    """Make a sampled response the record's answer.

    If the response was truncated inside its thought, the original answer follows that thought.
    """
    token_ids = response.token_ids[:-1] if response.ended else response.token_ids
    has_field = response.thought_tokens and REASONING not in template.ignored
    if not has_field and template.controls.by_id.keys() & token_ids:  # They may mark a tool call.
        return replace(record, answer=verbatim(token_ids, template.tokenizer), answer_fields={})
    answered = with_text(record, response.text, template)
    if has_field and response.is_thinking and record.answer is not None:
        fields = {**record.answer_fields, **answered.answer_fields}
        return replace(record, answer=split_thought(record.answer).answer, answer_fields=fields)
    return answered


def with_text(record: Record, text: str, template: ChatTemplate) -> Record:
    """Make a text the record's answer, with its thought where the template reads it."""
    parts = split_thought(text)
    if parts.thought is None or REASONING in template.ignored:
        return replace(record, answer=text if text.strip() else UNKNOWN, answer_fields={})
    fields = {"reasoning_content": parts.thought} if parts.thought else {}
    return replace(record, answer=parts.answer or UNKNOWN, answer_fields=fields)


def _shortened(record: Record, max_tokens: int, template: ChatTemplate) -> Record:
    tokenizer = template.tokenizer
    token_ids = tokenizer.encode(record.raw_answer, add_special_tokens=False)
    if len(token_ids) <= max_tokens:
        return record
    text = str(tokenizer.decode(token_ids[:max_tokens]))
    if "reasoning_content" in record.answer_fields:
        return replace(record, answer=text)
    return with_text(record, text, template)


def write_rows(file: Path, rows: Iterable[PairedRow]) -> None:
    """Write what the student sees, and beside it what the teacher sees if that differs."""
    lines = []
    for number, pair in enumerate(rows):
        student, teacher = pair.student, pair.teacher
        row: dict[str, Any] = {"id": f"{file.stem}-{number}", "messages": student.conversation}
        row |= extra_columns(replace(student, answer_fields={}, masked=False))
        if (teacher.messages, teacher.tools) != (student.messages, student.tools):
            row[TEACHER_CONTEXT["name"]] = {"messages": teacher.messages, "tools": teacher.tools}
        lines.append(json.dumps(row, ensure_ascii=False) + "\n")
    write_atomic(file, "".join(lines))
