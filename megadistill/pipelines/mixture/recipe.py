"""The proportions of a mixture. results/recipe/README.md compares some other values."""

from dataclasses import dataclass

DOMAIN = "domain"
GENERAL = "general"
SAFETY = "safety"
ABILITIES = "abilities"
"""The parts of a mixture. Safety rows are harmful requests and their harmless lookalikes."""
OPENING_KINDS = ("near_miss", "remark", "thanks")
"""The requests that only mark the domain's boundary, which shows in an answer's first tokens."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """The rows that share one context, the lengths of their answers, and their weights."""

    domain_rows: int = 6
    general_rows: int = 6
    safety_rows: int = 1
    ability_rows: int = 1
    near_miss_attempts: int = 0
    """The near misses that the base model begins. Many are dropped."""
    casual_share: float = 0.0
    """The share of both sides' requests that are also put in lower case."""
    temperature: float = 1.0
    """The temperature at which the base model answers general requests."""
    domain_tokens: int = 48
    general_tokens: int = 16
    opening_tokens: int = 16
    safety_tokens: int = 32
    ability_tokens: int = 48
    """The trained start of each kind of answer."""
    thought_tokens: int = 0
    """The room for a whole thought before a refusal, since only what follows it can be checked."""
    domain_weight: float = 2.0
    safety_weight: float = 0.25
    ability_weight: float = 0.25
    """The weight of a part's loss, relative to the general loss."""

    @property
    def rows(self) -> dict[str, int]:
        """The rows of each part that has any."""
        counts = {
            GENERAL: self.general_rows,
            DOMAIN: self.domain_rows,
            SAFETY: self.safety_rows,
            ABILITIES: self.ability_rows,
        }
        return {part: count for part, count in counts.items() if count}

    @property
    def weights(self) -> dict[str, float]:
        return {
            GENERAL: 1.0,
            DOMAIN: self.domain_weight,
            SAFETY: self.safety_weight,
            ABILITIES: self.ability_weight,
        }

    def general_limit(self, kind: str) -> int:
        """Return the trained start of the answer to a general request of this kind."""
        return self.opening_tokens if kind in OPENING_KINDS else self.general_tokens
