"""The interfaces by which a search uses `choice.py`: a ranking, and the scorers that it lists."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, TypeVar

from megadistill.config.matching import MatchConfig
from megadistill.pipelines.context import Context
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.report.findings import Candidate

Rule = TypeVar("Rule", bound="Ranking")


@dataclass(frozen=True, slots=True)
class Parents:
    """The validation results that a candidate's are compared with."""

    base: Measurement
    specialist: Measurement | None
    """In `specialize`, this is the best SFT model once it has been chosen for the fit."""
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


@dataclass(frozen=True, kw_only=True)
class Ranking(ABC):
    """A rule that chooses among candidates by their validation results."""

    scorers: ClassVar[Sequence[Scorer]]

    base: Candidate
    specialist: Candidate | None = None
    metric_doubt: str | None = None
    """Why the domain metric is not trusted. Agreement with the specialist then ranks the models."""

    @abstractmethod
    def finalists(
        self, candidates: Sequence[Candidate], available: Sequence[Candidate]
    ) -> dict[str, Candidate]:
        """Choose the models of the test, by their keys. Only those in `available` have weights."""

    @abstractmethod
    def losers(
        self,
        candidates: Sequence[Candidate],
        available: Sequence[Candidate],
        needed: Collection[str],
    ) -> list[Candidate]:
        """List the available models that can no longer win, except those at the `needed` paths."""

    def judged(self, candidate: Candidate) -> Candidate:
        """Return the candidate with the reason, if there is one, why it may not be returned."""
        return replace(candidate, rejection=self.rejection(candidate))

    @abstractmethod
    def rejection(self, candidate: Candidate) -> str | None:
        """Return why the candidate may not be returned, or None."""
