"""What a finished fit reports about itself."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from megadistill.common.utils.json_files import read_as

SUMMARY_FILE = "summary.json"

Fallback = Literal["no tokens", "too few tokens", "singular sums", "non-finite sums"]
"""The reasons for which a weight stays closer to the average than usual, or equal to it."""

_EXPLANATIONS: Mapping[Fallback, str] = {
    "no tokens": "are the plain weight average, because their experts received no tokens",
    "too few tokens": (
        "stay close to the weight average, because they received fewer tokens than they have "
        "inputs. More rows or a larger `tokens` would help"
    ),
    "singular sums": "stay close to the weight average, because their equations were singular",
    "non-finite sums": (
        "are the plain weight average, because the activations contained NaN or infinity. Check "
        "that each model gives sensible answers by itself"
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TeacherSummary:
    """The rows on which one model was imitated."""

    path: str
    rows: int
    tokens: int
    checked: int
    """The number of spare rows on which the model of the round before was compared with it."""
    wrong: int
    """How many of these that model got wrong."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FitSummary:
    """The result of a fit."""

    model: Path
    """The fitted model, in Hugging Face format."""
    teachers: tuple[TeacherSummary, ...]
    """The specialists, and then the base model."""
    fallbacks: dict[Fallback, int]
    """The number of weight matrices that fell back toward the average, by reason."""
    adapter: Annotated[Path | None, Field(exclude_if=lambda path: path is None)] = None
    """The PEFT adapter that acts like the model, if one was asked for."""

    @property
    def warnings(self) -> list[str]:
        return fallback_sentences(self.fallbacks)


def read_summary(work: Path) -> FitSummary:
    """Return the summary of the finished round that used the directory `work`."""
    summary = read_as(FitSummary, work / SUMMARY_FILE)
    assert summary is not None
    return summary


def fallback_sentences(fallbacks: Mapping[Fallback, int]) -> list[str]:
    """Explain each kind of fallback in a sentence."""
    return [
        f"{count:,} of the weight matrices {_EXPLANATIONS[reason]}."
        for reason, count in fallbacks.items()
    ]
