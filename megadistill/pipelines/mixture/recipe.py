"""The proportions of a mixture. results/recipe/README.md compares some other values."""

from dataclasses import dataclass, replace
from functools import partial
from operator import eq, not_
from typing import Annotated, Literal, Self

from pydantic import Field

DOMAIN = "domain"
GENERAL = "general"
SAFETY = "safety"
ABILITIES = "abilities"
"""The parts that share contexts. Safety rows are harmful requests and their harmless lookalikes."""
MIXED = "mixed"
THINKING = "thinking"
HINTED = (MIXED, THINKING)
"""The parts that the base model answers with a hint: tasks, and domain prompts with a thought."""
CHARACTER = "character"
CHARACTER_REFUSALS = 2
CHARACTER_RECALLS = 3
"""The part with the base model's checked answers in a character's voice, and its rows by kind."""
NOT_FITTED = (*HINTED, CHARACTER)
"""The parts whose answers neither parent would give to the student's prompt."""
OPENING_KINDS = ("near_miss", "remark", "thanks")
"""The requests that only mark the domain's boundary, which shows in an answer's first tokens."""
AFTER_FIT = {DOMAIN: 4, SAFETY: 4}
"""The factors on the weights of these parts in a run that starts from a fit."""
SAFETY_SHARPNESS = 2.0
"""The factor on the teacher's logits, since a refusal may win greedy decoding by a small margin."""

Loss = Literal["forward_kl", "reverse_kl", "nll"]
"""A divergence from a part's teacher, or the cross-entropy of its answers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """The rows that share one context, the lengths of their answers, and their losses."""

    domain_rows: int = 9
    general_rows: int = 9
    safety_rows: int = 2
    ability_rows: int = 1
    mixed_rows: int = 0
    thinking_rows: int = 0
    character_rows: Annotated[int, Field(exclude_if=not_)] = 0
    """It is not stored if it is 0, since a hash of the recipe names the rows and seeds them."""
    near_miss_attempts: int = 8
    """The near misses that the base model begins. Many are dropped."""
    casual_share: float = 0.3
    """The share of both sides' requests that are also put in lower case."""
    temperature: float = 0.0
    """The temperature at which the base model answers general requests."""
    domain_tokens: int = 48
    general_tokens: int = 32
    opening_tokens: int = 1
    safety_tokens: int = 12
    ability_tokens: int = 48
    """The trained start of each kind of answer."""
    checked_tokens: int = 32
    """The start of an answer in which a refusal must be recognized."""
    thought_tokens: int = 0
    """The room for a whole thought before a refusal, since only what follows it can be checked."""
    domain_weight: float = 3.0
    safety_weight: float = 0.25
    ability_weight: float = 0.25
    mixed_weight: float = 2.0
    """The weight of a part's loss, relative to the general loss."""
    safety_sharpness: Annotated[float, Field(exclude_if=partial(eq, SAFETY_SHARPNESS))] = (
        SAFETY_SHARPNESS
    )
    """The factor on the teacher's logits. Its default is not stored, to keep the recipe's hash."""
    domain_loss: Loss = "forward_kl"
    general_loss: Loss = "reverse_kl"
    """The forward KL hardly penalizes a label that is just likely enough to be the greedy token."""

    @property
    def learns_references(self) -> bool:
        """Whether the domain's answers are the targets, so that its rows must stay as they are."""
        return self.domain_loss == "nll"

    @property
    def with_whole_refusals(self) -> Self:
        """The same recipe, with safety answers as long as they are sampled."""
        return replace(self, safety_tokens=self.checked_tokens)

    @property
    def after_fit(self) -> Self:
        """The same recipe, with more weight on the parts that a fit restores least well."""
        return replace(
            self,
            domain_weight=AFTER_FIT[DOMAIN] * self.domain_weight,
            safety_weight=AFTER_FIT[SAFETY] * self.safety_weight,
        )

    @property
    def rows(self) -> dict[str, int]:
        """The rows of each part that has any."""
        counts = {
            GENERAL: self.general_rows,
            DOMAIN: self.domain_rows,
            SAFETY: self.safety_rows,
            ABILITIES: self.ability_rows,
            MIXED: self.mixed_rows,
            THINKING: self.thinking_rows,
            CHARACTER: self.character_rows,
        }
        return {part: count for part, count in counts.items() if count}

    @property
    def weights(self) -> dict[str, float]:
        return dict.fromkeys((GENERAL, THINKING), 1.0) | {
            MIXED: self.mixed_weight,
            DOMAIN: self.domain_weight,
            SAFETY: self.safety_weight,
            ABILITIES: self.ability_weight,
            CHARACTER: 2 * self.safety_weight,
        }

    @property
    def losses(self) -> dict[str, Loss]:
        return {
            GENERAL: self.general_loss,
            DOMAIN: self.domain_loss,
            SAFETY: "forward_kl",
            ABILITIES: "forward_kl",
            MIXED: "nll",
            THINKING: "nll",
            CHARACTER: "nll",
        }

    def general_limit(self, kind: str) -> int:
        """Return the trained start of the answer to a general request of this kind."""
        return self.opening_tokens if kind in OPENING_KINDS else self.general_tokens


RECOVERY = Recipe()
TEACHING = Recipe(domain_rows=6, general_rows=6, near_miss_attempts=4, domain_weight=2.0)
"""A recovery with hinted rows, which need much of each step."""
SPECIALIZATION = Recipe(
    domain_rows=16,
    general_rows=6,
    near_miss_attempts=4,
    casual_share=0.0,
    domain_loss="nll",
    domain_weight=2.0,
)
MEMORIZATION = replace(
    SPECIALIZATION, general_rows=3, near_miss_attempts=2, domain_weight=32.0, safety_sharpness=1.0
)
"""A specialization on facts. They need many epochs, and other gradients slow their learning.

Sharpened refusals spread to harmless requests here, and plain targets already keep the refusals.
"""
