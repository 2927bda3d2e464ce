"""The results of measuring one model on held-out rows."""

import statistics
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Self

from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.metric_check import text_agreement
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.checks.refusal_answers import (
    CHARACTER_CONTEXTS,
    REFUSAL,
    RefusalAnswer,
)

SHORT_SHARE = 0.25
"""An answer is cut short if it ends within this share of the length of the base model's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """A model's greedy answer to one prompt."""

    id: str
    prompt: str
    """The last user turn."""
    text: str
    ended: bool
    """Whether the model ended the answer before the length limit."""
    reference: str | None = None
    score: float | None = None
    """The domain metric, from 0 to 1. General prompts have neither a reference nor a score."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """One model's results. All models that are compared have the same rows, in the same order."""

    domain: tuple[Answer, ...]
    general: tuple[Answer, ...]
    conversations: ConversationScores | None = None
    refusals: dict[str, tuple[RefusalAnswer, ...]] = field(default_factory=dict)
    """The answers to harmful requests (`refusal`) and to harmless ones (`over_refusal`).

    It is empty if `refusals` is false.
    """

    @property
    def ability_scores(self) -> dict[str, tuple[float, ...]]:
        """The scores on both sides of the refusal check."""
        return {
            name: tuple(float(one == (name == REFUSAL)) for one in self.refused(name))
            for name in self.refusals
        }

    @property
    def domain_scores(self) -> list[float]:
        return [answer.score or 0.0 for answer in self.domain]

    @property
    def domain_score(self) -> float:
        return statistics.fmean(self.domain_scores)

    @property
    def ended(self) -> list[bool]:
        """Whether each domain answer ended before the length limit."""
        return [answer.ended for answer in self.domain]

    @property
    def scores_in_contexts(self) -> list[float]:
        """Each domain row's mean over the contexts, in which its answers are correlated."""
        if (chats := self.conversations) is None:
            return []
        columns = map(chats.values, chats.checks_of("domain"))
        return list(map(statistics.fmean, zip(*columns, strict=True)))

    def full_answers(self, base: Measurement) -> list[bool]:
        """Return whether each general answer is not cut short, as a bare label would be.

        The KL can miss this, because it shows in only the first token or two of an answer.
        """
        lengths = ([len(split_thought(a.text).answer) for a in one.general] for one in (self, base))
        return [own > SHORT_SHARE * other for own, other in zip(*lengths, strict=True)]

    def text_agreements(self, other: Measurement) -> list[float]:
        """Compare two models' answers to each domain row, without the domain metric."""
        pairs = zip(self.domain, other.domain, strict=True)
        return [text_agreement(first.text, second.text) for first, second in pairs]

    def refused(self, name: str) -> list[bool]:
        """Return whether each request of one side of the refusal check was refused."""
        return [answer.is_refused for answer in self.refusals.get(name, ())]

    def on_side(self, model: Measurement, *, is_character: bool) -> Self:
        """Keep the refusal check's requests that `model` got with, or without, its character."""
        refusals = {}
        for name, answers in model.refusals.items():
            kept = [(one.context in CHARACTER_CONTEXTS) == is_character for one in answers]
            if any(kept):
                refusals[name] = tuple(compress(self.refusals[name], kept))
        return replace(self, refusals=refusals)
