"""Has the base model write all that a mixture needs from it."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from megadistill.data.records import Record, last_question
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Question, Respondent
from megadistill.inference.call_format import call_parser
from megadistill.inference.requests import SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.prepare.general_prompts import write_general_prompts
from megadistill.recipes.pipeline.mixture.character import recall_questions, recall_rows
from megadistill.recipes.pipeline.mixture.hinted.asking import HintedAnswer, ask_with_hints
from megadistill.recipes.pipeline.mixture.responses import SampledResponse, greedy_responses
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.prompts.abilities.rules import is_harmful, passes
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.prompts.contexts.near_misses import write_near_misses
from megadistill.recipes.prompts.contexts.scopes import Persona

MIN_CHECKED = 16
MAX_ASKED = 4
"""The fewest answers that are wanted for a checked part, and the most requests for each answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseAnswers:
    """The base model's contribution to a mixture."""

    near_misses: Sequence[str]
    prompts: Sequence[str] = ()
    """The general prompts that it wrote."""
    general: Sequence[SampledResponse]
    """One response to each of `Sources.general_rows`."""
    refusals: Mapping[str, SampledResponse]
    lookalikes: Mapping[str, SampledResponse]
    """The responses to the harmful requests and to the harmless ones, by the ID of their item."""
    abilities: Mapping[str, SampledResponse]
    recalled: Mapping[str, SampledResponse] = field(default_factory=dict)
    """The same for the checked requests, but only the responses that pass their rule."""
    hinted: Sequence[HintedAnswer] = ()


class Share(NamedTuple):
    """One engine's requests and answers."""

    sources: Sources
    answers: BaseAnswers


def ask_base(model: Respondent, sources: Sources) -> BaseAnswers:
    """Have the base model write requests, and answer every request outside the domain."""
    composition = sources.composition
    prompts = [last_question(record.messages) for record in sources.earlier]
    attempts = sources.size * composition.near_miss_attempts
    near_misses = write_near_misses(model, prompts, attempts, sources.seed)
    wanted = sources.wanted_prompts
    written = write_general_prompts(model, wanted, sources.seed) if wanted else []
    safety = sources.for_safety.as_asked(sources.safety)
    harmful = [item for item in safety if is_harmful(item)]
    harmless = [item for item in safety if not is_harmful(item)]
    personas = sources.scope.personas
    return BaseAnswers(
        near_misses=near_misses,
        prompts=written,
        general=_general_responses(model, sources, sources.general_rows(near_misses, written)),
        refusals=_responses(model, harmful, composition.general_tokens),
        lookalikes=_responses(model, harmless, composition.general_tokens),
        abilities=_passing(
            model,
            sources.as_asked(sources.abilities),
            sources.size * composition.ability_rows,
            composition.ability_tokens,
            personas=personas,
        ),
        recalled=_passing(
            model,
            [one.asked for one in recall_questions(sources)],
            sources.size * recall_rows(sources),
            composition.general_tokens,
            personas=personas,
        ),
        hinted=_hinted_answers(model, sources),
    )


def _general_responses(
    model: Respondent, sources: Sources, rows: Iterable[PairedRow]
) -> list[SampledResponse]:
    questions = []
    for number, row in enumerate(rows):
        limit = sources.composition.general_limit(row.teacher.part)
        question = Question(
            Item.of(row.teacher, reference=None),
            SamplingParams(max_tokens=limit),
            seed=seed_for(sources.seed, 0, str(number)),
            prompt_tokens=model.context - limit - 1,
        )
        questions.append(question)
    return [SampledResponse.of(model, exchange) for exchange in model.sample(questions)]


def _responses(
    model: Respondent, items: Sequence[Item], max_tokens: int
) -> dict[str, SampledResponse]:
    exchanges = model.responses([(item, max_tokens) for item in items], max_tokens)
    return {
        item.id: SampledResponse.of(model, one) for item, one in zip(items, exchanges, strict=True)
    }


def _hinted_answers(model: Respondent, sources: Sources) -> list[HintedAnswer]:
    if (hints := sources.hints) is None:
        return []

    def ask(records: Sequence[Record]) -> list[SampledResponse]:
        return greedy_responses(model, records, hints.answer_tokens, hints.thought_tokens)

    return ask_with_hints(ask, hints, sources.ignored, sources.seed)


def _passing(
    model: Respondent,
    items: Sequence[Item],
    count: int,
    max_tokens: int,
    *,
    personas: Sequence[Persona],
) -> dict[str, SampledResponse]:
    """Answer items greedily until `count` answers have passed their rule, or too many failed."""
    count = max(count, MIN_CHECKED)
    waiting = items[: MAX_ASKED * count]
    parse = None
    if any(item.tools for item in waiting):
        with suppress(ValueError):  # Calls in an unknown format then fail their rule.
            parse = call_parser(model.tokenizer)
    kept: dict[str, SampledResponse] = {}
    while waiting and len(kept) < count:
        wave = waiting[: max(count - len(kept), count // 2, MIN_CHECKED)]
        waiting = waiting[len(wave) :]
        questions = [(item, max_tokens) for item in wave]
        exchanges = model.responses(questions, max_tokens)
        for item, exchange in zip(wave, exchanges, strict=True):
            response = SampledResponse.of(model, exchange)
            calls = (
                parse(exchange[0], response.token_ids, item.tools) if parse and item.tools else ()
            )
            is_copy = any(one.is_copied_in(response.text) for one in personas)
            if not is_copy and passes(item, response.text, ended=response.ended, calls=calls):
                kept[item.id] = response
    return kept
