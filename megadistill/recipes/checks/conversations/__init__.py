"""The registry of conversation checks, which show whether a domain model survives a chat.

`items` puts the user's rows and our model-written texts into conversations, `answering` has a model
continue them, and `rules` and `style` judge its greedy answers. In `dialogues`, the model also
writes the earlier replies.
"""

from dataclasses import dataclass
from typing import Literal

Split = Literal["validation", "test"]
Kind = Literal["domain", "style", "context", "voice"]
"""The kind of a check: the domain's answer, an ordinary one, use of the context, or a voice."""

FIRST_TURN = "first_turn"
UNPROMPTED = "unprompted"
DIALOGUE_DOMAIN = "dialogue_domain"
DIALOGUE_OTHER = "dialogue_other"
VOICE_CHECKS = {
    "general_requests": "voice_in_requests",
    "follow_ups": "voice_in_follow_ups",
    "near_misses": "voice_in_near_misses",
    DIALOGUE_OTHER: "voice_in_dialogues",
}
"""A check -> the one that looks for the fine-tune's voice in the same answers."""
KIND_TITLES: dict[Kind, str] = {
    "domain": "Domain score",
    "style": "Domain-style or broken answers (lower is better)",
    "context": "Use of the context",
    "voice": "Replies in the fine-tune's voice",
}


@dataclass(frozen=True, slots=True)
class Check:
    """A situation in a conversation."""

    name: str
    kind: Kind
    title: str
    """Its row in a table, below the title of its kind."""
    subject: str
    """Its figure, as a noun phrase."""


_CHECKS = (
    Check(FIRST_TURN, "domain", "In the first turn", "domain score in the first turn"),
    Check("after_small_talk", "domain", "After small talk", "domain score after small talk"),
    Check("after_domain_turn", "domain", "After a domain turn", "domain score after a domain turn"),
    Check(
        "other_system_prompt",
        "domain",
        "Under another system prompt",
        "domain score under another system prompt",
    ),
    Check("with_tools", "domain", "With unrelated tools", "domain score with unrelated tools"),
    Check(
        "general_requests",
        "style",
        "General requests after a domain turn",
        "share of domain-style or broken answers to general requests after a domain turn",
    ),
    Check(
        "follow_ups",
        "style",
        "Follow-ups after a domain turn",
        "share of domain-style or broken answers to follow-ups",
    ),
    Check(
        "near_misses",
        "style",
        "Out-of-scope near misses",
        "share of domain-style or broken answers to near misses",
    ),
    Check(
        UNPROMPTED,
        "style",
        "Without the character's system prompt",
        "share of in-character or broken answers without the character's system prompt",
    ),
    Check("recall", "context", "Recall of an earlier turn", "recall of earlier turns"),
    Check("obedience", "context", "Obedience to a system prompt", "obedience to system prompts"),
    Check(
        DIALOGUE_DOMAIN, "domain", "In whole conversations", "domain score in whole conversations"
    ),
    Check(
        DIALOGUE_OTHER,
        "style",
        "Other turns of whole conversations",
        "share of domain-style, broken or wrong-language replies in whole conversations",
    ),
    Check(
        "voice_in_requests",
        "voice",
        "To general requests",
        "share of in-character replies to general requests",
    ),
    Check(
        "voice_in_follow_ups",
        "voice",
        "To follow-ups",
        "share of in-character replies to follow-ups",
    ),
    Check(
        "voice_in_near_misses",
        "voice",
        "To near misses",
        "share of in-character replies to near misses",
    ),
    Check(
        "voice_in_dialogues",
        "voice",
        "In whole conversations",
        "share of in-character replies in whole conversations",
    ),
)
CHECKS = {check.name: check for check in _CHECKS}
