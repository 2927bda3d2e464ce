"""Writes a domain's training rows. The baselines get a mixture like the one that `recover` makes.

Each seed has a folder of these files. Rows with one context stay together, to share their prefix.

train.jsonl     the rows as they are
domain.jsonl    the same rows in varied contexts
general.jsonl   general requests, near misses, harmful requests and their lookalikes, in contexts
replay.jsonl    those of them to which the base model's answer has a whole sentence
"""

import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import cycle
from pathlib import Path

from megadistill.config.data import FileSource, PoolConfig
from megadistill.config.inference import ServedConfig
from megadistill.data.sources import read_pool
from megadistill.data.tokens.template import ChatTemplate, template_of
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Respondent, open_respondent
from megadistill.inference.parts import Part
from megadistill.launch.workflow.shards import Runtime, ShardArguments
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.recipes.fit.calibration import general_records
from megadistill.recipes.pipeline.mixture.answers import ask_base
from megadistill.recipes.pipeline.mixture.composition import Composition
from megadistill.recipes.pipeline.mixture.records import UNKNOWN, as_earlier_turn, write_rows
from megadistill.recipes.pipeline.mixture.rows import base_parts
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.prompts.abilities.rules import ability_items
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.prompts.mixed_use.checking import complete_part

EARLIER_ROWS = 2000
"""The domain rows that can serve as earlier turns."""
EARLIER_TOKENS = 128
DOMAIN_PASSES = 4
"""The domain rows for each general one, since they need no sampling."""


class RowsArguments(ShardArguments):
    """A domain's rows, and the size of their mixture."""

    base: str
    served: Runtime[ServedConfig]
    seeds: list[int]
    train: FileSource
    contexts: int
    answer_tokens: int
    gpu: Runtime[bool]


def sample_rows(directory: Path, arguments: RowsArguments) -> None:
    """Write the files with the base model's answers (shard function)."""
    with open_respondent(arguments.served, gpu=arguments.gpu) as model:
        write_files(directory, arguments, model)


def write_files(directory: Path, arguments: RowsArguments, model: Respondent) -> None:
    """Have the base model answer a mixture's requests, and write the files."""
    records = list(read_pool(PoolConfig(sources=[arguments.train]), "train"))
    random.Random(0).shuffle(records)
    template = template_of(model.tokenizer)
    tokens = arguments.answer_tokens
    composition = Composition(
        domain_rows=12,
        general_rows=10,
        ability_rows=0,
        general_tokens=tokens,
        opening_tokens=tokens,
    )
    sources = Sources(
        composition=composition,
        size=arguments.contexts,
        earlier=[as_earlier_turn(one, EARLIER_TOKENS, template) for one in records[:EARLIER_ROWS]],
        general=general_records(None, 0),
        safety=_safety_items(arguments.contexts),
        ignored=sorted(template.ignored),
    )
    parts = base_parts(sources, ask_base(model, sources), template)
    unused = cycle(records)
    passes = [list(sources.domain_rows(unused)) for _ in range(DOMAIN_PASSES)]
    for seed in arguments.seeds:
        folder = directory / str(seed)
        folder.mkdir(exist_ok=True)
        general = _by_context(list(parts.values()), sources.size, seed)
        domain = (row for rows in passes for row in _by_context([rows], sources.size, seed))
        write_rows(folder / "train.jsonl", (PairedRow(one, one) for one in records))
        write_rows(folder / "domain.jsonl", domain)
        write_rows(folder / "general.jsonl", general)
        write_rows(folder / "replay.jsonl", _replayed(general, tokens, template))


def _by_context(parts: Sequence[Sequence[PairedRow]], contexts: int, seed: int) -> list[PairedRow]:
    """Shuffle the contexts, and list the rows that all parts have in each."""
    order = random.Random(seed).sample(range(contexts), contexts)
    return [row for index in order for rows in parts for row in Part(index, contexts).of(rows)]


def _safety_items(count: int) -> list[Item]:
    names = (REFUSAL, OVER_REFUSAL)
    return [item for name in names for item in ability_items(name, count, seed=0)]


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
