"""A run's saved result. A run that has one is not repeated, even on another machine."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Self

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic

GENERAL = ("out_of_scope", "next_turn", "probes")
"""The scores whose mean is the general score."""
RESULT = "result.json"
"""The file in which a shard passes its result on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """A run's settings and scores."""

    digest: str = ""
    """The hash of its settings and of the test's."""
    specialist: str = ""
    """The hash of the specialist's weights, which may differ if it was trained again."""
    model: str = ""
    """The path of its weights, which is not saved."""
    rate: float | None = None
    minutes: float | None = None
    """The time that it took to make, without a pipeline's own measurements."""
    processor: str = ""
    """The CPU that made it, since equal time is not equal work on another."""
    steps: int | None = None
    is_withheld: bool = False
    """Whether the pipeline returned no model, so that this is its closest one."""
    tuning: dict[float, dict[str, float]] = field(default_factory=dict)
    """Each rate's mean scores on the validation items."""
    scores: dict[str, str] = field(default_factory=dict)
    """The scores of each section's items, separated by spaces."""

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read a result's file."""
        return TypeAdapter(cls).validate_json(file.read_bytes())

    def write(self, file: Path) -> None:
        """Write the fields that are set."""
        file.parent.mkdir(parents=True, exist_ok=True)
        text = TypeAdapter(Result).dump_json(self, indent=1, exclude_defaults=True).decode()
        write_atomic(file, f"{text}\n")

    def values(self, section: str) -> list[float]:
        """Return the score of each item of a section."""
        return list(map(float, self.scores[section].split()))

    @property
    def means(self) -> dict[str, float]:
        return {name: round(fmean(self.values(name)), 4) for name in self.scores}

    @property
    def merit(self) -> float:
        """The sum of the domain score and the general score, by which a rate is chosen."""
        means = self.means
        return means["domain"] + fmean(means[name] for name in GENERAL)


def packed(scores: Mapping[str, Sequence[float]]) -> dict[str, str]:
    """Put each section's scores on one line."""
    return {name: " ".join(f"{one:.3g}" for one in values) for name, values in scores.items()}
