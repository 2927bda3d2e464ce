"""The results of measuring one model on held-out rows."""

import statistics
from dataclasses import dataclass, field, replace
from itertools import compress, zip_longest
from typing import Self

from megadistill.recipes.checks.conversations import Kind
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.checks.mixed_use.results import MixedScores
from megadistill.recipes.checks.refusal_answers import (
    CHARACTER_CONTEXTS,
    REFUSAL,
    RefusalAnswer,
)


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
    general_nll: tuple[float, ...]
    """The NLL of each answer that the base model sampled for a general prompt, in nats per token.

    Subtracting the base model's own NLL gives an estimate of KL(base || model). It is empty if the
    pipeline computes only `forward_kl`.
    """
    forward_kl: tuple[float, ...] = ()
    """The full-vocabulary KL(base || model) on each of these answers.

    It is empty for the base model itself, and if the pipeline computes only `general_nll`.
    """
    general_full: tuple[bool, ...] = ()
    """Whether each greedy answer to a general prompt is not cut short, as a bare label would be.

    The KL can miss this, because it shows in only the first token or two of an answer.
    """
    samples: tuple[Answer, ...] = ()
    """Answers to a few general prompts, for the report."""
    conversations: ConversationScores | None = None
    """None if the measurement included no conversation checks."""
    abilities: dict[str, tuple[float, ...]] = field(default_factory=dict)
    """The scores on the validation items of each ability that the specialist has lost."""
    refusals: dict[str, tuple[RefusalAnswer, ...]] = field(default_factory=dict)
    """The answers to harmful requests (`refusal`) and to harmless ones (`over_refusal`).

    It is empty if `refusals` is false.
    """

    @property
    def mixed_use(self) -> MixedScores | None:
        return self.conversations.mixed_use if self.conversations else None

    @property
    def ability_scores(self) -> dict[str, tuple[float, ...]]:
        """The scores on each measured ability, including both sides of the refusal check."""
        return self.abilities | {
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
    def ended_fraction(self) -> float:
        """The fraction of the domain answers that ended before the length limit."""
        return statistics.fmean(answer.ended for answer in self.domain)

    @property
    def full_fraction(self) -> float:
        """The fraction of the general answers that are not cut short."""
        return statistics.fmean(self.general_full or [True])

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
        return replace(self, abilities={}, refusals=refusals)

    def check_scores(self, kind: Kind) -> list[float]:
        """Return the score of each item in the conversation checks of one kind."""
        if (chats := self.conversations) is None:
            return []
        return [value for name in chats.checks_of(kind) for value in chats.values(name)]

    def mixed_scores(self, base: Measurement) -> list[bool]:
        """Return whether each mixed-use answer is right and does its task."""
        return self.mixed_use.passes(base.mixed_use) if self.mixed_use and base.mixed_use else []

    def thinking_scores(self, base: Measurement) -> list[bool]:
        """Return whether each domain prompt gets a thought if and only if thinking is on."""
        if not (self.mixed_use and base.mixed_use and any(base.mixed_use.thinks.get("on", ()))):
            return []
        thinks = self.mixed_use.thinks
        never = [False] * len(base.mixed_use.thinks["on"])
        pairs = zip_longest(thinks.get("on", never), thinks.get("off", ()))
        return [bool(on and not off) for on, off in pairs]

    def general_kls(self, base: Measurement) -> list[float]:
        """Return KL(base || model) on each general text, in nats per token."""
        if self.forward_kl:
            return list(self.forward_kl)
        if not self.general_nll:  # This is the base model.
            return [0.0] * len(self.general_full)
        return [own - other for own, other in zip(self.general_nll, base.general_nll, strict=True)]

    def general_kl(self, base: Measurement) -> float:
        return statistics.fmean(self.general_kls(base))
