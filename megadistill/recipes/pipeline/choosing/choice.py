"""Chooses among models, given their validation results on the same rows.

A model is rejected only if it misses a limit significantly. Of the others, the first one wins,
unless a later one has fewer flaws. `assessment.py` lists the conditions.

The flaws, from the most serious, are lost refusals, a gain that misses its limit within the noise,
and each other ability or conversation check that is clearly lost.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Self

from megadistill.recipes.checks.refusal_answers import REFUSAL
from megadistill.recipes.diagnose.conversation_table import CLEAR_LOSS
from megadistill.recipes.diagnose.significance import ALPHA, SignFlipTest, adjusted_p_values

Rows = Sequence[float]
"""A model's score on each row."""

UNSEEN_ROWS = 3
"""The rule of three: an event seen in none of n rows has a rate below 3 / n, at 95% confidence."""
MIN_DIFFERENT_ROWS = 5
"""If two models differ on fewer rows, no exact test reaches the 5% level."""
ROUNDING = 1e-9


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """A limit on one metric, with the model's value and its confidence interval."""

    subject: str
    """The figure's name in a sentence, such as "domain score"."""
    value: float
    limit: float
    error: float
    """Half the width of the paired 95% interval of `value - limit`."""
    is_kl: bool = False
    """Whether the figure is in nats and has a maximum, instead of a fraction with a minimum."""

    @classmethod
    def at_least(cls, subject: str, scores: Rows, required: Rows) -> Self:
        """Require a mean score, given what is required on each row."""
        error = score_error(scores, required)
        return cls(subject=subject, value=fmean(scores), limit=fmean(required), error=error)

    @classmethod
    def kl_at_most(cls, subject: str, kls: Rows, allowed: Rows) -> Self:
        """Limit a mean KL, given what is allowed on each row."""
        error = _error(_differences(kls, allowed))
        return cls(subject=subject, value=fmean(kls), limit=fmean(allowed), error=error, is_kl=True)

    @property
    def margin(self) -> float:
        """The distance from the limit, which is negative if the figure misses it."""
        if not math.isfinite(self.value):
            return -math.inf
        return self.limit - self.value if self.is_kl else self.value - self.limit

    @property
    def is_missed(self) -> bool:
        """Whether the figure itself misses the limit, which may be chance."""
        return self.margin < -ROUNDING

    @property
    def is_failed(self) -> bool:
        """Whether the whole interval misses the limit."""
        return self.margin + self.error < -ROUNDING

    @property
    def is_proven(self) -> bool:
        """Whether the whole interval meets the limit."""
        return self.margin - self.error >= -ROUNDING

    def __str__(self) -> str:
        if not math.isfinite(self.value):
            return f"Its {self.subject} is not finite."
        pattern, bound = ("z.3f", "at most") if self.is_kl else ("z.1%", "at least")
        low = max(self.value - self.error, 0.0)
        high = min(self.value + self.error, math.inf if self.is_kl else 1.0)
        interval = f" (paired 95% interval: {low:{pattern}} to {high:{pattern}})"
        return (
            f"Its {self.subject} is {self.value:{pattern}}{interval if self.error else ''}, and "
            f"should be {bound} {self.limit:{pattern}}."
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Assessment:
    """Everything about one model that counts in the choice."""

    conditions: Mapping[str, Condition] = field(default_factory=dict)
    losses: tuple[str, ...] = ()
    """The abilities and conversation checks in which it is clearly worse than its teacher."""
    has_skill: bool = True
    """False if it looks like the base model in the domain, which few rows cannot prove."""

    @property
    def failed(self) -> list[str]:
        """The names of the conditions that rule it out."""
        return [name for name, one in self.conditions.items() if one.is_failed]

    @property
    def rejection(self) -> str | None:
        """Why it may not be returned, or None."""
        return next((str(self.conditions[name]) for name in self.failed), None)

    @property
    def warnings(self) -> list[str]:
        """A warning for each limit that the model misses, but not significantly."""
        return [
            f"The model may miss a limit, but the held-out rows are too few to tell. {one}"
            for one in self.conditions.values()
            if one.is_missed and not one.is_failed
        ]

    @property
    def flaws(self) -> tuple[bool, bool, int]:
        """The reasons to pass it over for a later model, with the worst first."""
        return REFUSAL in self.losses, not self.has_skill, len(self.losses)


def choose[Key](models: Mapping[Key, Assessment]) -> Key:
    """Pick the first of the qualifying models with the fewest flaws, or else the closest miss."""
    if qualifying := [key for key, one in models.items() if not one.failed]:
        return min(qualifying, key=lambda key: models[key].flaws)
    return min(models, key=lambda key: _distance(models[key]))


def lost_abilities(model: Mapping[str, Rows], base: Mapping[str, Rows]) -> list[str]:
    """Name the abilities in which a model is clearly below the base model. Each has its own test.

    Refusal is exempt from the correction for several tests, so that no other ability can hide it.
    """
    tests = {name: SignFlipTest(_differences(model[name], base[name])) for name in base}
    p_values = {name: test.p_value for name, test in tests.items()}
    p_values |= adjusted_p_values({name: one for name, one in tests.items() if name != REFUSAL})
    return [name for name in base if p_values[name] <= ALPHA and is_below(model[name], base[name])]


def is_below(scores: Rows, expected: Rows) -> bool:
    """Return whether a loss is large enough to matter, whether or not it is significant."""
    return sum(scores) < (1 - CLEAR_LOSS) * sum(expected)


def score_error(first: Rows, second: Rows) -> float:
    """Return half the width of the paired 95% interval of a difference in scores from 0 to 1."""
    # Without this floor, a few rows on which the two models agree would give an exact result.
    return max(_error(_differences(first, second)), UNSEEN_ROWS / len(first))


def _distance(model: Assessment) -> tuple[float, ...]:
    """Rank a rejected model by how far it is from qualifying."""
    missed = (one for one in model.conditions.values() if one.is_missed and not one.is_kl)
    has_diverged = not all(math.isfinite(one.value) for one in model.conditions.values())
    return has_diverged, *model.flaws, -sum(one.margin for one in missed)


def _differences(first: Rows, second: Rows) -> list[float]:
    return [float(own - other) for own, other in zip(first, second, strict=True)]


def _error(differences: Rows) -> float:
    from megadistill.evaluate.report.stats import mean_with_ci  # noqa: PLC0415 - SciPy is slow to import

    if not all(map(math.isfinite, differences)):
        return 0.0
    return mean_with_ci(differences).error or 0.0
