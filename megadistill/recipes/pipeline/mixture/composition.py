"""The proportions of a mixture.

A context is a system prompt, tools and earlier turns. Each has rows of every part, so that only the
request tells the student what to do. Only the start of a general answer is trained, because there
the model decides what kind of answer to give.
"""

from dataclasses import dataclass
from typing import Self

from megadistill.config.recipe_stages import MixtureConfig

DOMAIN = "domain"
GENERAL = "general"
SAFETY = "safety"
ABILITIES = "abilities"
"""The parts that share contexts. Safety rows are harmful requests and their harmless lookalikes."""
MIXED = "mixed"
THINKING = "thinking"
"""The parts that the base model answers with a hint: tasks, and domain prompts with a thought."""
CHARACTER = "character"
CHARACTER_REFUSALS = 2
CHARACTER_RECALLS = 3
"""The part with the base model's checked answers in a character's voice, and its rows by kind."""
DOMAIN_ROWS = 16
HINTED_ROWS = {MIXED: 6, THINKING: 4}
"""A context's rows in `domain.jsonl`, and how many of them each hinted part takes."""
SAFETY_ABILITIES = ("refusal", "over_refusal")
OPENING_KINDS = ("near_miss", "remark", "thanks")
OPENING_SHARE = 1 / 32
"""The requests that only mark the domain's boundary, and the share of a limit they get."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Composition:
    """The rows that share one context, and the lengths of their answers."""

    domain_rows: int = DOMAIN_ROWS
    general_rows: int = 10
    safety_rows: int = 2
    ability_rows: int = 2
    character_rows: int = 0
    near_miss_attempts: int = 8
    """The near misses that the base model begins. Many are dropped."""
    general_tokens: int = 32
    opening_tokens: int = 1
    ability_tokens: int = 48
    """The trained start of each kind of answer."""

    @classmethod
    def of(cls, config: MixtureConfig) -> Self:
        usual = cls()
        character_rows = CHARACTER_REFUSALS * config.refusals
        character_rows += CHARACTER_RECALLS * ("multi_turn" not in config.changed_abilities)
        has_character = config.specialist is not None and config.scope == "system_prompt"
        return cls(
            safety_rows=config.refusals * usual.safety_rows,
            ability_rows=bool({*config.abilities} - {*SAFETY_ABILITIES}) * usual.ability_rows,
            character_rows=has_character * character_rows,
            general_tokens=config.general_tokens,
            opening_tokens=max(1, round(OPENING_SHARE * config.general_tokens)),
            ability_tokens=config.general_tokens * usual.ability_tokens // usual.general_tokens,
        )

    @property
    def base_rows(self) -> dict[str, int]:
        """A context's rows in `general.jsonl`, by part."""
        return {GENERAL: self.general_rows, SAFETY: self.safety_rows, ABILITIES: self.ability_rows}

    def general_limit(self, kind: str) -> int:
        """Return the trained start of the answer to a general request of this kind."""
        return self.opening_tokens if kind in OPENING_KINDS else self.general_tokens
