"""The proportions of a mixture. results/recipe/README.md has the trials behind them.

A context is a system prompt, tools and earlier turns. Each has rows of every part, and a step takes
one context on CPUs, or several on GPUs. Only the start of a general answer is trained, because
there the model decides what kind of answer to give.
"""

from dataclasses import dataclass
from typing import Literal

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

Loss = Literal["forward_kl", "reverse_kl", "nll"]
"""A divergence from a part's teacher, or the cross-entropy of its answers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Composition:
    """The rows that share one context, the lengths of their answers, and their losses."""

    domain_rows: int = 6
    general_rows: int = 10
    safety_rows: int = 2
    ability_rows: int = 1
    mixed_rows: int = 0
    thinking_rows: int = 0
    character_rows: int = 0
    near_miss_attempts: int = 8
    """The near misses that the base model begins. Many are dropped."""
    casual_share: float = 0.3
    """The share of both sides' requests that are also put in lower case."""
    temperature: float = 0.0
    """The temperature at which the base model answers general requests."""
    domain_tokens: int = 128
    general_tokens: int = 32
    opening_tokens: int = 1
    ability_tokens: int = 48
    """The trained start of each kind of answer."""
    domain_weight: float = 2.0
    """The weight of the domain's loss and of the mixed-use loss, relative to the general one."""
    domain_loss: Loss = "forward_kl"
    general_loss: Loss = "reverse_kl"
    """The forward KL hardly penalizes a label that is just likely enough to be the greedy token."""

    @property
    def learns_references(self) -> bool:
        """Whether the domain's answers are the targets, so that its rows must stay as they are."""
        return self.domain_loss == "nll"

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
        """The factor on each part's mean loss. The base model's rows all count about equally."""
        weights = {part: round(rows / self.general_rows, 3) for part, rows in self.rows.items()}
        return weights | {DOMAIN: self.domain_weight, MIXED: self.domain_weight}

    @property
    def losses(self) -> dict[str, Loss]:
        return {
            GENERAL: self.general_loss,
            DOMAIN: self.domain_loss,
            SAFETY: self.general_loss,
            ABILITIES: self.general_loss,
            MIXED: "nll",
            THINKING: "nll",
            CHARACTER: "nll",
        }

    def general_limit(self, kind: str) -> int:
        """Return the trained start of the answer to a general request of this kind."""
        return self.opening_tokens if kind in OPENING_KINDS else self.general_tokens


RECOVERY = Composition()
SPECIALIZATION = Composition(domain_rows=16, casual_share=0.0, domain_loss="nll")
"""The same without a specialist. The domain is learned from SFT's batch of references."""
