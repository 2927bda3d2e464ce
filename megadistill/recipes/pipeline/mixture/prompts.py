"""Reads the prompts of a pipeline's mixture."""

import math
import random
from collections.abc import Sequence
from functools import cache

from megadistill.config.data import DataConfig, FileSource
from megadistill.data.abridging import abridged_records
from megadistill.data.examples import Settings, read_examples
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.sources import source_records
from megadistill.evaluate.protocol import Item
from megadistill.prepare.choosing import excluded_texts
from megadistill.prepare.general_prompts import WantedPrompts
from megadistill.recipes.fit.calibration import MAX_RECORDS, general_records, sample_records
from megadistill.recipes.pipeline.mixture.ability_files import (
    load_templates,
    read_items,
    write_prompts,
)
from megadistill.recipes.pipeline.mixture.records import as_earlier_turn
from megadistill.recipes.pipeline.setup.ability_rows import AbilityFile
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.prompts.contexts import GIVEN_SHARE
from megadistill.recipes.prompts.contexts.near_misses import MAX_PROMPTS

EARLIER_TOKENS = 384
SAFETY_ABILITIES = ("refusal", "over_refusal")


def domain_turns(context: Context, draws: int = 0) -> list[Record]:
    """Return the turns of a random sample of the training rows, which has enough for `draws`."""
    seed = context.workspace.config.seed
    source = FileSource(path=str(context.domain.train.path), ignore=(PASSAGE,))
    turns = [
        turn
        for record in sample_records(source, "domain", seed, max(draws, MAX_RECORDS))
        for turn in (*map(record.at_turn, trainable_turns(record.messages)), record)
    ]
    random.Random(seed).shuffle(turns)
    return _within_limit(context, turns)


def validation_rows(context: Context) -> list[Record]:
    """Return the domain's validation rows that have an answer."""
    records = source_records(FileSource(path=str(context.domain.validation.path)))
    return _within_limit(context, [record for record in records if record.answer is not None])


def general_prompts(context: Context) -> list[Record]:
    """Return the packaged prompts together with the user's."""
    rows = context.general.train
    own = FileSource(path=str(rows.path)) if rows.count else None
    return _within_limit(context, general_records(own, context.workspace.config.seed))


def missing_prompts(context: Context, rows: int) -> int:
    """Count the prompts that the base model must write, so that no row repeats one."""
    given = _packaged_count() + context.general.train.count
    return max(0, math.ceil(GIVEN_SHARE * rows) - given)


def wanted_prompts(context: Context, count: int) -> WantedPrompts | None:
    """Ask for general prompts that overlap none of the held-out ones."""
    if not count:
        return None
    held_out = (context.general.validation, context.general.test)
    excluded = excluded_texts([FileSource(path=str(rows.path)) for rows in held_out])
    return WantedPrompts(count=count, max_tokens=written_limit(context), excluded=list(excluded))


def written_limit(context: Context) -> int:
    """Return the length limit of a prompt that the base model writes."""
    return min(context.machine.defaults.sampled_prompt_tokens, context.machine.max_context // 8)


def earlier_turns(context: Context, records: Sequence[Record]) -> list[Record]:
    """Return the first domain rows as they appear in contexts."""
    template = load_templates(context.machine)[0]
    limit = earlier_limit(context)
    abridged = abridged_records(records[:MAX_PROMPTS])
    return [as_earlier_turn(record, limit, template) for record in abridged]


def earlier_limit(context: Context) -> int:
    """Return the length limit of a domain answer in an earlier turn."""
    return min(EARLIER_TOKENS, context.machine.max_context // 8)


def ignored_parts(context: Context) -> list[str]:
    """List the parts of a conversation that either model's chat template leaves out."""
    return sorted({part for one in load_templates(context.machine) for part in one.ignored})


def safety_items(context: Context, rows: int) -> list[Item]:
    """Write as many harmful requests as harmless lookalikes, for this many rows."""
    if not rows:
        return []
    machine = context.machine
    count = math.ceil(rows / 2)
    files = []
    for name in SAFETY_ABILITIES:
        if name in machine.config.changed_abilities:
            continue
        path = context.workspace.data / f"safety_{name}.jsonl"
        files.append(write_prompts(machine, load_templates(machine), name, count, path)[0])
    return _shuffled_items(context, files)


def lost_ability_items(context: Context, wanted: int = 0) -> list[Item]:
    """Return the requests for the other abilities. Write more if they are fewer than `wanted`."""
    machine = context.machine
    files = [file for file in context.abilities.files if file.name not in SAFETY_ABILITIES]
    if 0 < (count := sum(file.count for file in files)) < wanted:
        factor = math.ceil(wanted / count)
        files = [
            write_prompts(machine, load_templates(machine), one.name, factor * one.count, one.path)[
                0
            ]
            for one in files
        ]
    return _shuffled_items(context, files)


@cache
def _packaged_count() -> int:
    return len(general_records(None, seed=0))


def _shuffled_items(context: Context, files: Sequence[AbilityFile]) -> list[Item]:
    items = [item for file in files if file.count for item in read_items(context.machine, file)]
    random.Random(context.workspace.config.seed).shuffle(items)
    return items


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
