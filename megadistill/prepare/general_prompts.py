"""Has a running engine write general prompts, with the defaults of `megadistill data generate`."""

import math
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from megadistill.config.prompts import (
    FIRST_TOKEN_TEMPERATURE,
    MIN_WORDS,
    TEMPERATURE,
    PromptContaminationConfig,
    PromptDuplicatesConfig,
)
from megadistill.data.records import Record
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.prepare.candidates import draw_token, opening_tokens, rejection_reason
from megadistill.prepare.choosing import PromptFilters
from megadistill.prepare.user_turn import UserTurn

CANDIDATES_PER_PROMPT = 1.5


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedPrompts:
    """The number and the length limit of the prompts, and the texts that they must not overlap."""

    count: int
    max_tokens: int
    excluded: Sequence[str] = ()


def write_general_prompts(model: Respondent, wanted: WantedPrompts, seed: int) -> list[str]:
    """Return up to `wanted.count` distinct prompts, none of which overlaps IF-Eval."""
    options = chat_options(Record(id="", prompt=""), model.enable_thinking, model.date)
    try:
        turn = UserTurn(model.tokenizer, options)
    except ValueError:  # The template does not show where a request begins.
        return []
    filters = PromptFilters(PromptDuplicatesConfig(), PromptContaminationConfig(), wanted.excluded)
    kept = (text for text in _candidates(model, turn, wanted, seed) if not filters.reason(text))
    return list(islice(kept, wanted.count))


def _candidates(
    model: Respondent, turn: UserTurn, wanted: WantedPrompts, seed: int
) -> Iterator[str]:
    rng = random.Random(f"general prompts/{seed}")
    openings = opening_tokens(model.engine, turn)
    requests = [
        BatchRequest(
            key=key,
            token_ids=[*turn.prefix, draw_token(openings, FIRST_TOKEN_TEMPERATURE, rng)],
            seed=rng.getrandbits(31),
            stop_ids=turn.stop_ids,
        )
        for key in range(math.ceil(CANDIDATES_PER_PROMPT * wanted.count))
    ]
    sampling = SamplingParams(temperature=TEMPERATURE, max_tokens=wanted.max_tokens - 1)
    for response in sorted(model.engine.generate(requests, sampling), key=lambda one: one.key):
        text, length = turn.read([requests[response.key].token_ids[-1], *response.token_ids])
        if length is not None and rejection_reason(text, turn, MIN_WORDS) is None:
            with suppress(UnreadableTextError):
                turn.chat_ids(text)
                yield text
