"""Everything that a pipeline has measured and decided, from which its report is written."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from megadistill.recipes.diagnose.results import ModelScores
from megadistill.recipes.pipeline.scores.measurement import Measurement

ADAPTER = "adapter"
LABELS = {
    "base": "Base model",
    "specialist": "Specialist",
    "start": "Earlier model",
    "average": "Weight average",
    "fit": "Fit",
    "sft": "SFT",
    "raft": "RAFT",
    "recovered": "Recovered model",
    "specialized": "Specialized model",
    "mixed": "Mixed-use model",
    ADAPTER: "LoRA adapter",
}
"""The key of each tested model -> its name in reports."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A tested model and its main results."""

    name: str
    label: str
    kind: str
    path: str
    domain_score: float
    general_kl: float
    ended_fraction: float
    full_fraction: float = 1.0
    """The fraction of its answers to general prompts that are not cut short."""
    rejection: str | None = None
    """Why the model fails, or None."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tested:
    """A model and its results on the test rows."""

    label: str
    path: str
    measurement: Measurement


@dataclass(frozen=True, slots=True)
class AbilityScores:
    """The answers to the ability probes."""

    base: ModelScores
    specialist: ModelScores
    returned: ModelScores
    prompted: tuple[str, ...] = ()
    """The abilities for which prompts were added."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A setting that the pipeline chose."""

    setting: str
    value: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """The results of `eval recipe`."""

    command: Literal["recover", "specialize"]
    tested: Mapping[str, Tested]
    """The tested models, in the order of the table."""
    returned: str
    """The key in `tested` of the model that is handed back."""
    metric: str
    """The title of the domain metric, such as "Exact match"."""
    fact_questions: str | None = None
    """The name of the scored questions if most repeat training rows, which measures only recall."""
    knowledge_warning: str | None = None
    """Why the domain score does not measure knowledge, and how to measure that."""
    metric_doubt: str | None = None
    """Why the domain metric is not trusted, or None."""
    max_domain_drop: float = 0.03
    keeps_voice: bool = False
    """Whether the model is meant to differ from the base model outside the domain too."""
    cuts_references: bool = False
    """Whether the length limit is so short that even a right answer may not end."""
    benchmarks: Path | None = None
    """The `results` directory of an evaluation whose systems are the keys of `tested`."""
    abilities: AbilityScores | None = None
    choices: tuple[Choice, ...] = ()
    caveats: tuple[str, ...] = ()
    """Sentences about what the results cannot show."""
    minutes: float = 0.0
    """The time that the stages took."""
    failures: tuple[str, ...] = ()
