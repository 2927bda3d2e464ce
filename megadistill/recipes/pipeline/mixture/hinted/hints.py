"""Chooses the training rows about which the hinted teacher is asked."""

import json
from collections.abc import Sequence

from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.records import TURN, Record
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.tokens.template import ChatTemplate
from megadistill.data.tokens.thoughts import may_think
from megadistill.evaluate.matching import choose_metric
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.mixture.hinted.asking import Hints
from megadistill.recipes.pipeline.mixture.hinted.rows import MIN_ROWS
from megadistill.recipes.prompts.contexts.modes import has_thinking_switch
from megadistill.recipes.prompts.mixed_use.prompts import DomainRow

TASK_TOKENS = 48
"""The tokens by which the answer to a task may be longer than its reference."""


def choose_hints(
    config: MixtureConfig,
    split: Domain,
    records: Sequence[Record],
    base: ChatTemplate,
    thoughts: int,
) -> Hints:
    """Prepare the mixed prompts, and this many for `thoughts`.

    If enough other facts remain, those of the test are left out, so that it shows whether the skill
    transfers.
    """
    rows = _with_passages(split, records)
    asked_ids = split.asked_ids
    unasked = [row for row in rows if not is_asked(row, asked_ids)]
    if len(unasked) < min(MIN_ROWS, len(rows) / 4):
        unasked = rows
    thinks = may_think(base.tokenizer, config.base.thinking)
    has_modes = thinks and has_thinking_switch(base)
    # Without a switch, only the thinking rows preserve the domain, so they must cover all of it.
    thought_rows = unasked if has_modes and len(unasked) >= 2 * MIN_ROWS else rows
    tasks = config.mixed_prompts
    key = [(row.question, row.reference) for row in rows]
    reference_tokens = min(split.answer_tokens.p95 or config.answer_tokens, config.answer_tokens)
    return Hints(
        key=key,
        metric=split.metric or choose_metric([one for _, one in key], [one for one, _ in key]),
        task_rows=unasked[:tasks],
        thought_rows=thought_rows[:thoughts],
        tasks=tasks,
        thoughts=thoughts,
        has_modes=has_modes,
        answer_tokens=reference_tokens + max(TASK_TOKENS, config.general_tokens),
        thought_tokens=config.thought_tokens,
    )


def is_asked(row: DomainRow, asked_ids: frozenset[str]) -> bool:
    """Return whether the test asks about a row's fact."""
    return not asked_ids.isdisjoint((row.record.id, row.record.id.split(TURN)[0]))


def _with_passages(split: Domain, records: Sequence[Record]) -> list[DomainRow]:
    with split.train.path.open("rb") as lines:
        passages = {row.get("id"): row[PASSAGE] for row in map(json.loads, lines) if PASSAGE in row}
    rows = (
        DomainRow(one, str(passages.get(one.id) or ""))
        for one in records
        if one.answer_turn and one.messages[-1]["role"] == "user"
    )
    return [row for row in rows if row.reference]
