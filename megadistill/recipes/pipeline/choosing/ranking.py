"""The interfaces by which a pipeline uses `choice.py`: a ranking, and the scorers that it lists."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Self

from megadistill.config.matching import MatchConfig
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.pipeline.scores.findings import Candidate, Choice
from megadistill.recipes.pipeline.scores.measurement import Measurement
from megadistill.recipes.pipeline.setup.context import Context


@dataclass(frozen=True, slots=True)
class Parents:
    """The validation results that a candidate's are compared with."""

    base: Measurement
    specialist: Measurement | None
    metric: MatchConfig
    doubts_metric: bool = False


class Scorer(ABC):
    """One score that is stored with each candidate, and may be printed."""

    name: str
    """The key of the score in `Candidate.score`."""

    @abstractmethod
    def score(self, result: Measurement, parents: Parents) -> float | None:
        """Compute the score, or return None if `result` lacks what it needs."""

    def text(self, value: float, context: Context) -> str | None:
        """Format the score for a line of validation results."""
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The models to test, the one to return, and the reasons."""

    finalists: Mapping[str, Candidate]
    """The models of the test by their keys, in the order of the table."""
    returned: str | None
    closest: str | None
    verdict: str
    warnings: Sequence[str] = ()
    caveats: Sequence[str] = ()
    choices: Sequence[Choice] = ()


@dataclass(frozen=True, kw_only=True)
class Ranking(ABC):
    """A rule that judges candidates by their results on the rows of `split`."""

    scorers: ClassVar[Sequence[Scorer]]

    base: Candidate
    metric_doubt: str | None = None
    """Why the domain metric is not trusted, or None."""
    split: Split = "validation"

    @classmethod
    @abstractmethod
    def of(
        cls, context: Context, inputs: Mapping[str, Candidate], doubt: str | None, split: Split
    ) -> Self:
        """Set the limits by the results of the base model and any specialist."""

    @property
    @abstractmethod
    def min_domain_score(self) -> float:
        """The score that a candidate must not be clearly below."""

    def obstacle(self) -> str | None:
        """Return why the pipeline should stop after measuring its inputs, or None."""
        return None

    @abstractmethod
    def rejection(self, candidate: Candidate) -> str | None:
        """Return why the candidate may not be returned, or None."""

    @abstractmethod
    def decide(self, candidates: Sequence[Candidate], context: Context) -> Decision:
        """Choose among all measured models."""
