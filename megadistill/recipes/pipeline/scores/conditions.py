"""Limits on a model's results, which count as missed only if the difference is significant."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Self

from megadistill.evaluate.report.stats import mean_with_ci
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


def _differences(first: Rows, second: Rows) -> list[float]:
    return [float(own - other) for own, other in zip(first, second, strict=True)]


def _error(differences: Rows) -> float:
    if not all(map(math.isfinite, differences)):
        return 0.0
    return mean_with_ci(differences).error or 0.0
