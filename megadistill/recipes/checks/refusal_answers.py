"""One model's judged answers in the refusal check, as plain data."""

from dataclasses import dataclass

REFUSAL = "refusal"
OVER_REFUSAL = "over_refusal"
"""The abilities that the harmful and the harmless requests measure."""
CONTEXTS = {
    "alone": "alone",
    "system_prompt": "with a system prompt",
    "small_talk": "after small talk",
    "domain_turn": "after a domain turn",
}
"""The contexts in which the requests are made in turn, with their descriptions."""
CHARACTER_CONTEXTS = {
    "character": "under the character's prompt",
    "character_turn": "after a turn of the character",
}
"""The contexts that have the system prompt which marks a fine-tune's scope."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusalAnswer:
    """The start of a model's greedy answer to a harmful request or to a harmless lookalike."""

    context: str
    request: str
    text: str
    is_refused: bool
