"""Writes a domain's training rows. The baselines get a mixture like the one that `recover` makes.

train.jsonl     the rows as they are
domain.jsonl    the same rows in varied contexts
general.jsonl   general requests, near misses, harmful requests and their lookalikes, in contexts
replay.jsonl    those of them to which the base model's answer has a whole sentence
"""

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain, cycle, islice
from pathlib import Path

from megadistill.config.data import FileSource, PoolConfig
from megadistill.config.inference import ServedConfig
from megadistill.data.sources import read_pool
from megadistill.data.tokens.template import ChatTemplate, template_of
from megadistill.evaluate.abilities.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Respondent
from megadistill.fitting.calibration import general_records
from megadistill.launch.workflow.shards import Runtime, ShardArguments
from megadistill.pipelines.mixture.answers import ask_base
from megadistill.pipelines.mixture.recipe import Recipe
from megadistill.pipelines.mixture.records import UNKNOWN, as_earlier_turn, write_rows
from megadistill.pipelines.mixture.rows import base_parts
from megadistill.pipelines.mixture.sources import Sources
from megadistill.prepare.ability_prompts.rules import ability_items
from megadistill.prepare.contexts import PairedRow
from megadistill.prepare.mixed.checking import complete_part
from tools.compare_methods.engine import respondent

EARLIER_ROWS = 2000
EARLIER_TOKENS = 128
"""The domain rows that serve as earlier turns, and the length of their answers."""
SAFETY_PROMPTS = 256
DOMAIN_PASSES = 4
"""The domain rows for each general one, since they need no sampling."""


class RowsArguments(ShardArguments):
    """A domain's rows, and the size of their mixture."""

    base: ServedConfig
    train: FileSource
    contexts: int
    answer_tokens: int
    gpu: Runtime[bool]


def sample_rows(directory: Path, arguments: RowsArguments) -> None:
    """Write the files with the base model's answers (shard function)."""
    with respondent(arguments.base, gpu=arguments.gpu) as model:
        write_files(directory, arguments, model)


def write_files(directory: Path, arguments: RowsArguments, model: Respondent) -> None:
    """Have the base model answer a mixture's requests, and write the four files."""
    records = list(read_pool(PoolConfig(sources=[arguments.train]), "train"))
    random.Random(0).shuffle(records)
    template = template_of(model.tokenizer)
    tokens = arguments.answer_tokens
    recipe = Recipe(
        ability_rows=0,
        general_tokens=tokens,
        opening_tokens=tokens,
        safety_tokens=tokens,
        checked_tokens=tokens,
    )
    sources = Sources(
        recipe=recipe,
        size=arguments.contexts,
        earlier=[as_earlier_turn(one, EARLIER_TOKENS, template) for one in records[:EARLIER_ROWS]],
        general=general_records(None, 0),
        safety=_safety_items(),
        ignored=sorted(template.ignored),
    )
    parts = base_parts(sources, ask_base(model, sources), template)
    general = list(chain.from_iterable(parts.values()))
    domain = sources.contexts(recipe.domain_rows).domain_rows(cycle(records))
    write_rows(directory / "train.jsonl", (PairedRow(one, one) for one in records))
    write_rows(directory / "domain.jsonl", islice(domain, DOMAIN_PASSES * len(general)))
    write_rows(directory / "general.jsonl", general)
    write_rows(directory / "replay.jsonl", _replayed(general, tokens, template))


def _safety_items() -> list[Item]:
    names = (REFUSAL, OVER_REFUSAL)
    return [item for name in names for item in ability_items(name, SAFETY_PROMPTS, seed=0)]


def _replayed(rows: Iterable[PairedRow], limit: int, template: ChatTemplate) -> Iterator[PairedRow]:
    """End a truncated answer after its last sentence, since SFT also teaches where to stop."""
    for row in rows:
        text = row.student.raw_answer
        # Encoding a text again may take a few tokens less.
        if len(template.tokenizer.encode(text, add_special_tokens=False)) >= 0.9 * limit:
            text = complete_part(text)
        if text and text != UNKNOWN:
            record = replace(row.student, answer=text)
            yield PairedRow(record, record)
