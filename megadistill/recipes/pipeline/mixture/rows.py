"""Assembles the parts of a mixture. Read in order, they pass through the same contexts."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from megadistill.data.records import Record
from megadistill.data.tokens.template import ChatTemplate
from megadistill.evaluate.protocol import Item
from megadistill.recipes.pipeline.mixture.answers import BaseAnswers
from megadistill.recipes.pipeline.mixture.character import character_rows
from megadistill.recipes.pipeline.mixture.composition import ABILITIES, CHARACTER, GENERAL, SAFETY
from megadistill.recipes.pipeline.mixture.records import with_response
from megadistill.recipes.pipeline.mixture.responses import SampledResponse
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.prompts.contexts import PairedRow

Parts = dict[str, list[PairedRow]]
"""The rows of each part."""


def base_parts(sources: Sources, answers: BaseAnswers, template: ChatTemplate) -> Parts:
    """Put the requests outside the domain in their contexts, with the base model's answers."""
    composition = sources.composition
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
        SAFETY: sources.for_safety.item_rows(safety, composition.safety_rows, is_seen=False),
        ABILITIES: sources.item_rows(abilities, composition.ability_rows, is_seen=True),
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
