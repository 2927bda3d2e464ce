"""Chooses the training rows about which the hinted teacher is asked."""

import json
from collections.abc import Mapping, Sequence

from megadistill.data.records import TURN, Record
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.recipes.pipeline.mixture.ability_files import load_templates
from megadistill.recipes.pipeline.mixture.composition import MIXED, THINKING
from megadistill.recipes.pipeline.mixture.hinted.amounts import HintedAmounts
from megadistill.recipes.pipeline.mixture.hinted.asking import Hints
from megadistill.recipes.pipeline.mixture.hinted.rows import MIN_ROWS
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.prompts.contexts.modes import has_thinking_switch
from megadistill.recipes.prompts.mixed_use.prompts import DomainRow


def choose_hints(context: Context, records: Sequence[Record], prompts: Mapping[str, int]) -> Hints:
    """Prepare this many `prompts` for each hinted part.

    If enough other facts remain, those of validation and the test are left out, so that these show
    whether the skill transfers.
    """
    plan = HintedAmounts(context)
    rows = _with_passages(context, records)
    asked_ids = context.domain.asked_ids
    unasked = [row for row in rows if not is_asked(row, asked_ids)]
    if len(unasked) < min(MIN_ROWS, len(rows) / 4):
        unasked = rows
    may_think = plan.thought_tokens > 0 and context.workspace.config.enable_thinking is not False
    has_modes = may_think and has_thinking_switch(load_templates(context.machine)[-1])
    # Without a switch, only the thinking rows preserve the domain, so they must cover all of it.
    thought_rows = unasked if has_modes and len(unasked) >= 2 * MIN_ROWS else rows
    tasks = prompts.get(MIXED, 0)
    thoughts = prompts.get(THINKING, 0)
    return Hints(
        key=[(row.question, row.reference) for row in rows],
        metric=context.metric,
        task_rows=unasked[:tasks],
        thought_rows=thought_rows[:thoughts],
        tasks=tasks,
        thoughts=thoughts,
        has_modes=has_modes,
        answer_tokens=plan.answer_tokens,
        thought_tokens=plan.thought_tokens,
    )


def is_asked(row: DomainRow, asked_ids: frozenset[str]) -> bool:
    """Return whether validation or the test asks about a row's fact."""
    return not asked_ids.isdisjoint((row.record.id, row.record.id.split(TURN)[0]))


def _with_passages(context: Context, records: Sequence[Record]) -> list[DomainRow]:
    with context.domain.train.path.open("rb") as lines:
        passages = {row.get("id"): row[PASSAGE] for row in map(json.loads, lines) if PASSAGE in row}
    rows = (
        DomainRow(one, str(passages.get(one.id) or ""))
        for one in records
        if one.answer_turn and one.messages[-1]["role"] == "user"
    )
    return [row for row in rows if row.reference]
