"""Assembles the parts of a mixture. Read in order, they pass through the same contexts."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from megadistill.data.records import Record
from megadistill.data.tokens.template import ChatTemplate
from megadistill.evaluate.protocol import Item
from megadistill.recipes.pipeline.mixture.answers import BaseAnswers
from megadistill.recipes.pipeline.mixture.character import character_rows
from megadistill.recipes.pipeline.mixture.composition import ABILITIES, CHARACTER, GENERAL, SAFETY
from megadistill.recipes.pipeline.mixture.records import shortened, with_response
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.stages.measuring import SampledResponse
from megadistill.recipes.prompts.contexts import PairedRow

Mixture = dict[str, list[PairedRow]]
"""The rows of each part that has any."""


def domain_part(
    sources: Sources, records: Iterator[Record], template: ChatTemplate
) -> Iterator[PairedRow]:
    """Put the next records in their contexts. Only an answer that is a target stays whole."""
    composition = sources.recipe
    for row in sources.domain_rows(records):
        if composition.learns_references:
            yield row
        else:
            yield replace(row, student=shortened(row.student, composition.domain_tokens, template))


def base_parts(
    sources: Sources, answers: BaseAnswers, template: ChatTemplate, heldout: int = 0
) -> Mixture:
    """Put the other requests in the same contexts, with the base model's answers.

    The last `heldout` contexts get requests of their own, even in a part that repeats the others.
    """
    composition = sources.recipe
    requests = sources.general_rows(answers.near_misses, answers.prompts)
    general = zip(requests, answers.general, strict=True)
    refusals = _answered(sources.safety, answers.refusals, template)
    lookalikes = _answered(sources.safety, answers.lookalikes, template)
    abilities = _answered(sources.abilities, answers.abilities, template)
    # More of either kind would move the boundary between them.
    safety = [one for pair in zip(refusals, lookalikes, strict=False) for one in pair] or refusals
    parts = {
        GENERAL: [
            replace(row, student=with_response(row.student, response, template))
            for row, response in general
        ],
        # The teacher sees these alone. In a context, it may comply with a harmful request.
        SAFETY: sources.for_safety.item_rows(
            safety, composition.safety_rows, heldout, is_seen=False
        ),
        ABILITIES: sources.item_rows(abilities, composition.ability_rows, heldout, is_seen=True),
        CHARACTER: character_rows(sources, answers.refusals, answers.recalled, template),
    }
    return {part: rows for part, rows in parts.items() if rows}


def _answered(
    items: Sequence[Item], responses: Mapping[str, SampledResponse], template: ChatTemplate
) -> list[Record]:
    records = (Record(id=item.id, prompt=item.messages, **item.chat_inputs) for item in items)
    return [
        with_response(one, responses[one.id], template) for one in records if one.id in responses
    ]
