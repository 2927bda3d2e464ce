"""One model's scored answers to the probes, and the comparison of two models, as plain data."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.recipes.diagnose.conversation_table import ConversationTable

SCORES_FILE = "scores.json"

Verdict = Literal["lost", "possible_loss", "no_significant_loss", "kept", "not_applicable"]
"""`possible_loss` is significant only without the correction for testing several abilities. `kept`
means that the interval rules out a loss of more than five points.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoredAnswer:
    """A model's answer to one item."""

    item: str
    group: str = "all"
    """The item's template or category."""
    prompt: str
    """The conversation as text for display, shortened if it is long."""
    text: str = ""
    value: float = 0.0
    """The score, from 0 to 1."""
    remark: str = ""
    """The scorer's explanation, such as why the answer failed."""
    is_truncated: bool = False
    is_cut_in_thought: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeScores:
    """A model's results on one probe."""

    title: str
    description: str = ""
    floor: float = 0.0
    """The score that a model without the ability can reach."""
    answers: tuple[ScoredAnswer, ...] = ()
    """In the order of the items. Empty if there is an `obstacle`."""
    obstacle: str | None = None
    """Why the model could not be asked, as a clause such as "its chat template ignores ..."."""

    @property
    def values(self) -> list[float]:
        return [answer.value for answer in self.answers]

    @property
    def mean(self) -> float | None:
        return sum(self.values) / len(self.answers) if self.answers else None


ModelScores = dict[str, ProbeScores]
"""A model's results by ability."""


def write_scores(output: Path, scores: ModelScores) -> None:
    """Store a model's results in the output directory of its shard."""
    write_atomic(
        output / SCORES_FILE, TypeAdapter(ModelScores).dump_json(scores, indent=1).decode()
    )


def read_scores(output: Path) -> ModelScores:
    """Read a model's results from the output directory of its shard. Raises `ValueError`."""
    scores = read_as(ModelScores, output / SCORES_FILE)
    if scores is None:
        raise ValueError(
            f"{output / SCORES_FILE}: missing. Delete {output.parent} and run the command again."
        )
    return scores


@dataclass(frozen=True, slots=True, kw_only=True)
class AbilityResult:
    """The comparison of two models on one ability. Scores are fractions, and higher is better."""

    name: str
    title: str
    verdict: Verdict
    items: int = 0
    base: float | None = None
    model: float | None = None
    difference: float | None = None
    """`model - base`, or None if the ability is not applicable."""
    low: float | None = None
    high: float | None = None
    """The ends of the difference's paired 95% interval."""
    p_value: float | None = None
    """The one-sided p-value of a loss, adjusted for testing several abilities."""
    reason: str = ""
    """A sentence that explains the verdict, where the scores do not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis:
    """The comparison of a model with its base model on every probed ability."""

    abilities: dict[str, AbilityResult]
    """The results by the ability's name."""
    conversations: ConversationTable | None = None
    """The conversation checks, if a domain was given."""
    caveats: tuple[str, ...] = ()
    """Doubts about the base model or the scope, and differences in templates and EOS tokens."""

    @property
    def warnings(self) -> list[str]:
        """A sentence for each conversation check with a clear and significant loss."""
        return self.conversations.warnings if self.conversations else []

    @property
    def lost(self) -> list[str]:
        """The names of the abilities with a significant loss."""
        return self.with_verdict("lost")

    @property
    def applicable(self) -> list[str]:
        """The names of the abilities that the base model has."""
        return [name for name, one in self.abilities.items() if one.verdict != "not_applicable"]

    @property
    def is_tested(self) -> bool:
        """Whether the models were compared on any ability or in conversations."""
        return bool(self.applicable or self.conversations)

    def with_verdict(self, verdict: Verdict) -> list[str]:
        """Return the names of the abilities with this verdict."""
        return [name for name, one in self.abilities.items() if one.verdict == verdict]
