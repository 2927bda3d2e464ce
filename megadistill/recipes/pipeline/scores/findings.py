"""Everything that a pipeline has measured and decided, from which its report is written."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from megadistill.recipes.diagnose.results import ModelScores
from megadistill.recipes.pipeline.scores.measurement import Measurement

CandidateKind = Literal[
    "base",
    "specialist",
    "average",
    "fit",
    "trial",
    "checkpoint",
    "blend",
    "raft",
    "sft",
    "specialized",
    "mixed",
]
ADAPTER = "adapter"
"""The key of the adapter among the tested models."""
SCORE_FIELDS = ("domain_score", "general_kl", "ended_fraction", "full_fraction")
"""The scores that every candidate has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A model and its results on the rows by which it is judged."""

    name: str
    """A name that is safe in paths, such as `average-50`."""
    label: str
    """The name in reports, such as "Weight average, 50% specialist"."""
    kind: CandidateKind
    path: str
    domain_score: float
    general_kl: float
    ended_fraction: float
    full_fraction: float = 1.0
    """The fraction of its answers to general prompts that are not cut short."""
    share: float | None = None
    """The specialist's share of a weight average: 0 for the base model and 1 for the specialist."""
    kept_interval: tuple[float, float] | None = None
    """The paired 95% interval of its domain score, as a fraction of the specialist's."""
    rejection: str | None = None
    """Why the model may not be returned, or None if it qualifies."""
    scores: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The scores that have no field of their own, by the name of their scorer."""
    measurement: Annotated[Measurement | None, Field(exclude=True)] = field(
        default=None, compare=False, repr=False
    )
    """Its results on each row, for paired comparisons. An `Outcome` does not have them."""

    @property
    def rows(self) -> Measurement:
        assert self.measurement is not None
        return self.measurement

    def score(self, name: str) -> float | None:
        """Return the score of the scorer with this name, or None if it was not measured."""
        return getattr(self, name) if name in SCORE_FIELDS else self.scores.get(name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Tested:
    """A model and its results on the test rows, which played no part in any choice."""

    label: str
    path: str
    measurement: Measurement


@dataclass(frozen=True, slots=True, kw_only=True)
class AbilityScores:
    """The answers to the ability probes, which played no part in the choice of a model."""

    base: ModelScores
    specialist: ModelScores
    returned: ModelScores | None
    """The answers of the returned model, or else of the closest one."""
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
    """The outcome of `recover` or `specialize`."""

    command: Literal["recover", "specialize"]
    tested: Mapping[str, Tested]
    """The tested models, in the order of the table.

    The keys are `base`, `specialist`, `average` and `recovered` for `recover`, and `base`, `sft`,
    `fit`, `raft`, `specialized` and `mixed` for `specialize`. `recovered` is the best fitted or
    trained model. A key is missing if no such model was made. `recover` may add `adapter`, which
    imitates the returned model.
    """
    returned: str | None
    """The key in `tested` of the model that is handed back, or None if no model qualifies."""
    verdict: str
    """One or two sentences that say which model is returned, and why."""
    metric: str
    """The title of the domain metric, such as "Exact match"."""
    fact_questions: str | None = None
    """A description of the scored questions, or None for held-out rows."""
    metric_doubt: str | None = None
    """Why the domain metric is not trusted, or None."""
    candidates: tuple[Candidate, ...] = ()
    candidate_split: Literal["validation", "test"] = "validation"
    """The rows of the candidates' results. They are test rows if there was nothing to choose."""
    min_domain_score: float | None = None
    """The validation score that a candidate must not be clearly below."""
    benchmarks: Path | None = None
    """The `results` directory of an evaluation whose systems are the keys of `tested`."""
    abilities: AbilityScores | None = None
    choices: tuple[Choice, ...] = ()
    warnings: tuple[str, ...] = ()
    """Sentences about the limits that the returned model may miss on the validation rows."""
    caveats: tuple[str, ...] = ()
    """Sentences about what the results cannot show."""
    minutes: float = 0.0
    """The time that the stages took."""
    closest: str | None = None
    """The key in `tested` of the model that came closest, if none is returned."""
    split: Literal["validation", "test"] = "test"
    """The rows of the results in `tested`. They are validation rows if the test failed."""
    failures: tuple[str, ...] = ()
    adapter: Path | None = None
    """The directory of the PEFT adapter, if one was written."""
