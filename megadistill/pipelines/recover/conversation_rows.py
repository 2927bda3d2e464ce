"""The rows on which `recover` distills: requests of both kinds, in the same conversations."""

import json
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Any

from megadistill.config.data import DataConfig, FileSource
from megadistill.data.examples import Settings, read_examples
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows.conversion import extra_columns
from megadistill.data.tokens.template import REASONING, ChatTemplate
from megadistill.fitting.calibration import general_records, sample_records
from megadistill.inference.call_format import verbatim
from megadistill.inference.thoughts import split_thought
from megadistill.launch.workflow.shards import KnownFile
from megadistill.pipelines.context import Context
from megadistill.pipelines.measuring import SampledResponse
from megadistill.pipelines.recover.ability_files import load_templates
from megadistill.pipelines.recover.distillation import own_prompts
from megadistill.prepare.contexts import Contexts, PairedRow
from megadistill.support.atomic import write_atomic

TEACHER_CONTEXT = {"kind": "column", "name": "teacher"}
"""The setting with which a branch reads what `write_rows` has stored for its teacher."""
EARLIER_TOKENS = 384
"""The length limit of a domain answer in an earlier turn."""
UNKNOWN = "..."
"""Stands for an answer that is empty, or that has not been sampled."""


def domain_turns(context: Context) -> list[Record]:
    """Return a record for each turn of a sample of the training rows, in random order."""
    seed = _seed(context)
    turns = [
        turn
        for record in sample_records(
            FileSource(path=str(context.domain.train.path)), "domain", seed
        )
        for turn in (*map(record.at_turn, trainable_turns(record.messages)), record)
    ]
    random.Random(seed).shuffle(turns)
    return _within_limit(context, turns)


def general_prompts(context: Context, generated: KnownFile | None = None) -> list[Record]:
    """Return the packaged prompts together with the generated ones or the user's."""
    file = own_prompts(context, generated)
    own = None if file is None else FileSource(path=str(file))
    return _within_limit(context, general_records(own, _seed(context)))


def paired_rows(
    context: Context,
    earlier: Sequence[Record],
    domain: Sequence[Record],
    generated: KnownFile | None = None,
) -> dict[str, Iterator[PairedRow]]:
    """Return each branch's endless rows. Earlier domain turns are drawn from `earlier`."""
    seed = _seed(context)
    templates = load_templates(context.machine)
    ignored = {part for template in templates for part in template.ignored}
    limit = min(EARLIER_TOKENS, context.machine.max_context // 8)
    earlier = [shortened(_without_thought(one), limit, templates[0]) for one in earlier]
    contexts = Contexts(domain=earlier, ignored=ignored, seed=seed)
    abilities = [
        PairedRow(record, record)
        for file in context.abilities.files
        for record in sample_records(FileSource(path=str(file.path)), file.name, seed)
    ]
    random.Random(seed).shuffle(abilities)
    return {
        "general": contexts.general_rows(cycle(general_prompts(context, generated))),
        "domain": contexts.domain_rows(cycle(domain)),
        "abilities": cycle(abilities),
    }


def _without_thought(record: Record) -> Record:
    """Keep an answer even after a cut thought, since rows without one would change the contexts."""
    empty = "" if record.answer_fields.get("tool_calls") else UNKNOWN
    return replace(record, answer=split_thought(record.raw_answer).answer or empty)


def with_response(record: Record, response: SampledResponse, template: ChatTemplate) -> Record:
    """Make a sampled response the record's answer. After a cut thought, its own answer stays."""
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


def shortened(record: Record, max_tokens: int, template: ChatTemplate) -> Record:
    """Keep the start of a long answer.

    The student is not taught to stop there, since its target is the teacher's distribution.
    """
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


def _within_limit(context: Context, records: Sequence[Record]) -> list[Record]:
    """Drop the oldest turns of long chats. A run would do that only for the student."""
    limit = context.sizes.prompt_tokens
    data = DataConfig(pools={}, max_prompt_tokens=limit)
    settings = Settings(data=data, turns="last", needs_answers=False, max_answered=None)
    long = {n: one for n, one in enumerate(records) if len(str(one.messages).encode()) > limit}
    outcomes = read_examples(long.values(), load_templates(context.machine)[0], settings)
    kept = {
        number: [example.record for example in outcome.examples]
        for number, outcome in zip(long, outcomes, strict=True)
    }
    return [one for number, record in enumerate(records) for one in kept.get(number, [record])]


def _seed(context: Context) -> int:
    return context.workspace.config.seed + 1  # The fit has used the rows of the seed itself.
