"""Splits conversations by turn count: the longest become prompts, and the rest SFT examples."""

import heapq
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from megadistill.config import PrepareConfig
from megadistill.config.prepare import ConversationsConfig
from megadistill.config.rows import RowConfig, SidecarConfig
from megadistill.data.readers.files import BadRowError, Row, read_all
from megadistill.data.records import Record, trainable_turns
from megadistill.data.split import stable_hash
from megadistill.prepare.cleaning import Cleaner, PartCount, read_record
from megadistill.prepare.files import files_of, line_length_limit, split_filter
from megadistill.prepare.filters import exclusion_of
from megadistill.prepare.texts import as_context

PROMPTS = "prompts"
SFT = "sft"


def split(config: PrepareConfig, recipe: ConversationsConfig, cleaner: Cleaner) -> Iterator[Record]:
    """Yield prompts and SFT examples, distinguished by `part`. Reads the files twice."""
    names = {"id", "messages", *SidecarConfig.model_fields}
    fields = RowConfig(format="messages", **recipe.model_dump(include=names))
    files = files_of(recipe.source)
    longest = line_length_limit(config)
    keeps = split_filter(files, longest, recipe)
    rows = filter(keeps, read_all(files, longest))
    reserved = _longest_conversations(rows, recipe, fields, config.seed)
    for row in filter(keeps, read_all(files, longest)):
        part = PROMPTS if row.place in reserved else SFT
        record = cleaner.read(row, fields, part, answered=True, conditions=recipe)
        if record is None:
            continue
        count = cleaner.counts[part]
        if len(record.conversation) < recipe.min_turns:
            count.excluded[f"fewer than {recipe.min_turns} turns"] += 1
        elif cleaner.is_new(record):
            every_turn = part == SFT and recipe.sft_turns == "all"
            examples = _turn_by_turn(record, count) if every_turn else [record]
            yield from filter(cleaner.takes, examples)


def _longest_conversations(
    rows: Iterable[Row], recipe: ConversationsConfig, fields: RowConfig, seed: int
) -> set[str]:
    """Return the locations of the `reserve` conversations with the most turns.

    Ties are broken by a seeded hash.
    """
    entries = (
        (
            _num_turns(row, fields, recipe),
            stable_hash(f"{seed}/{Path(row.source).name}/{row.number}"),
            row.place,
        )
        for row in rows
    )
    best = heapq.nlargest(recipe.reserve, (e for e in entries if e[0] >= recipe.min_turns))
    if len(best) < recipe.reserve:
        raise ValueError(
            f"recipe.reserve: found {len(best)} conversations of at least {recipe.min_turns} "
            f"turns, expected {recipe.reserve}. Lower recipe.reserve or recipe.min_turns."
        )
    return {place for _, _, place in best}


def _turn_by_turn(record: Record, count: PartCount) -> Iterator[Record]:
    """Yield one example for each assistant turn that is neither masked nor empty."""
    turns = record.conversation
    for index in trainable_turns(turns):
        previous = turns[index - 1]
        if previous["role"] == "assistant" and not previous.get("tool_calls"):
            count.excluded["the answer follows another answer"] += 1  # No reader accepts it.
        else:
            example = record.at_turn(index)
            yield replace(example, prompt=as_context(example.messages))


def _num_turns(row: Row, fields: RowConfig, recipe: ConversationsConfig) -> int:
    """Count a conversation's turns, or return 0 for a row that the second pass will drop."""
    try:
        if exclusion_of(row, recipe):
            return 0
        return len(read_record(row, fields, PROMPTS, answered=True).messages) + 1
    except BadRowError:
        return 0
