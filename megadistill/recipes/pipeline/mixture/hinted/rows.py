"""Turns the hinted teacher's answers into training rows, and lists those that failed a check."""

import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from megadistill.common.utils.json_files import write_json_lines
from megadistill.data.records import Record
from megadistill.data.tokens.template import ChatTemplate
from megadistill.data.tokens.thoughts import THOUGHT, THOUGHT_END, split_thought
from megadistill.recipes.pipeline.mixture.composition import THINKING
from megadistill.recipes.pipeline.mixture.hinted.asking import HintedAnswer
from megadistill.recipes.pipeline.mixture.records import with_response, with_text
from megadistill.recipes.prompts.contexts import Contexts, PairedRow
from megadistill.recipes.prompts.mixed_use.checking import complete_part
from megadistill.recipes.prompts.mixed_use.prompts import PLAIN

MIN_ROWS = 24
"""The minimum number of accepted answers in a part. Fewer would only be memorized."""
REJECTED = "mixed-rejected.jsonl"


def of_part(part: str, answers: Sequence[HintedAnswer]) -> list[HintedAnswer]:
    """Select the answers to mixed prompts or to thinking prompts."""
    return [one for one in answers if (one.prompt.kind == PLAIN) == (part == THINKING)]


def hinted_rows(
    part: str, answers: Sequence[HintedAnswer], contexts: Contexts, template: ChatTemplate
) -> list[PairedRow]:
    """Return a part's rows in random order, or none if too few answers have passed."""
    kept = [one for one in of_part(part, answers) if one.fault is None]
    if len(kept) < MIN_ROWS:
        return []
    rows = [PairedRow(_answered(one, template), one.prompt.teacher) for one in kept]
    if part == THINKING:  # Otherwise, a context would turn thinking off.
        alone = [row.student for row in rows]
        placed = [row.student for row in contexts.domain_rows(alone)]
        rows = [PairedRow(one, one) for one in alone + placed]
    random.Random(contexts.seed).shuffle(rows)
    return rows


def write_rejected(file: Path, answers: Sequence[HintedAnswer]) -> None:
    """Write the answers that failed a check, for the user to read."""
    rows = (
        {"fault": one.fault, "prompt": one.prompt.teacher.messages, "answer": one.response.text}
        for one in answers
        if one.fault
    )
    write_json_lines(file, rows)


def _answered(answer: HintedAnswer, template: ChatTemplate) -> Record:
    prompt = answer.prompt
    response = answer.response
    if prompt.kind == PLAIN:  # The teacher gives only the thought.
        own = prompt.row.record
        final = split_thought(own.raw_answer).answer
        thought = f"{THOUGHT}\n{split_thought(response.text).thought}\n{THOUGHT_END}\n\n"
        record = with_text(prompt.student, thought + final, template)
        fields = {**own.answer_fields, **record.answer_fields}
        text = final if record.answer_fields else record.answer
        return replace(record, answer=text, answer_fields=fields)
    if response.ended:
        return with_response(prompt.student, response, template)
    return with_text(prompt.student, complete_part(response.text), template)
