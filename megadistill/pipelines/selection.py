"""The choices that `recover` makes from validation results. Test rows play no part in them."""

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from megadistill.pipelines.report.findings import Candidate

MIN_KL = 0.005
"""A general KL, in nats per token, below which the specialist has lost nothing measurable."""
MIN_REGAINED = 0.1
"""The fraction of the specialist's general KL that a model must remove to count as better."""
MAX_FEWER_ENDED = 0.2
"""How far the fraction of domain answers that end may fall below the specialist's."""
MIN_FULL = 2 / 3
"""The share of the base model's full answers to general prompts that a model must give too."""
KEPT_WEIGHT = 3.0
"""The weight of the domain in a trial. A slower run catches up on general ability later, but one
that has lost part of the domain may not get it back.
"""
START_KEPT = 0.85
START_GAIN = 0.6
"""The fractions of the specialist's domain score, and of its gain over the base model, that a
starting point must have.
"""
MAX_DOUBT = 2.0
"""The multiple of the allowed loss beyond which a wide interval no longer excuses a model."""
UNSEEN_ROWS = 3
"""With 95% confidence, what none of n rows shows happens in fewer than 3 / n of all rows."""


def kept_interval(
    scores: Sequence[float], specialist_scores: Sequence[float]
) -> tuple[float, float] | None:
    """Return the paired 95% interval of a model's score as a fraction of the specialist's."""
    from megadistill.report.stats import mean_with_ci  # noqa: PLC0415 - SciPy is slow to import

    full = statistics.fmean(specialist_scores)
    if full <= 0:
        return None
    change = mean_with_ci(
        [own - other for own, other in zip(scores, specialist_scores, strict=True)]
    )
    # Without this floor, a few rows on which the two models agree would give an exact result.
    error = max(change.error or 0.0, UNSEEN_ROWS / len(scores))
    return max(0.0, 1 + (change.mean - error) / full), 1 + (change.mean + error) / full


@dataclass(frozen=True, slots=True, kw_only=True)
class Criteria:
    """The conditions under which a model is better than the specialist."""

    base: Candidate
    specialist: Candidate
    max_domain_drop: float
    uses_intervals: bool = False
    """Whether a model below the domain limit qualifies, as a last resort, if the rows cannot show
    that it is below it.
    """
    has_lost_ability: bool = False
    """Whether the specialist has lost an ability, which ordinary prompts may hardly show."""

    @property
    def min_domain_score(self) -> float:
        return (1 - self.max_domain_drop) * self.specialist.domain_score

    def kept(self, candidate: Candidate) -> float:
        """Return the candidate's domain score as a fraction of the specialist's."""
        return candidate.domain_score / self.specialist.domain_score

    def regained(self, candidate: Candidate) -> float:
        """Return the fraction of the specialist's general KL that the candidate has removed."""
        return 1 - candidate.general_kl / self.specialist.general_kl

    def keeps_domain(self, candidate: Candidate) -> bool:
        return candidate.domain_score >= self.min_domain_score - 1e-9  # Equality passes.

    def is_unresolved(self, candidate: Candidate) -> bool:
        """Return whether the interval of the candidate's domain score includes the limit."""
        interval = candidate.kept_interval
        return interval is not None and interval[0] < 1 - self.max_domain_drop <= interval[1]

    def needs_repair(self, candidate: Candidate) -> bool:
        """Return whether a model has lost more than half of what it may lose of the domain."""
        return self.kept(candidate) < 1 - self.max_domain_drop / 2

    def obstacle(self) -> str | None:
        """Return why no recovery can be validated, or None."""
        if self.specialist.domain_score <= 0:
            return (
                "The specialist scores 0 on the validation rows, so there is no way to tell "
                "whether a model keeps its skill. Read its answers in the report. If they are "
                "empty or garbled, check the model and its chat template. Otherwise, check the "
                "prompts' format and --metric."
            )
        kl = self.specialist.general_kl
        if kl <= 0 or (kl < MIN_KL and not self.has_lost_ability):
            return (
                "The specialist has lost no measurable general ability: its KL divergence from the "
                f"base model is {kl:.3f} nats per token. Keep using it."
            )
        return None

    def judged(self, candidate: Candidate) -> Candidate:
        """Return the candidate with the reason, if there is one, why it may not be returned."""
        return replace(candidate, rejection=self._rejection(candidate))

    def would_qualify_without_limit(self, candidate: Candidate) -> bool:
        """Return whether nothing but its domain score could disqualify the candidate."""
        return replace(self, max_domain_drop=1.0)._rejection(candidate) is None

    def _rejection(self, candidate: Candidate) -> str | None:
        if candidate.kind in ("base", "specialist"):
            return "It is one of the inputs."
        if self.obstacle() is not None:
            return "No recovery could be validated."
        is_near = self.kept(candidate) >= 1 - MAX_DOUBT * self.max_domain_drop
        has_doubt = self.uses_intervals and is_near and self.is_unresolved(candidate)
        if not self.keeps_domain(candidate) and not has_doubt:
            return (
                f"It loses {1 - self.kept(candidate):.1%} of the specialist's domain score, and "
                f"the limit is {self.max_domain_drop:.1%}."
            )
        if candidate.ended_fraction < self.specialist.ended_fraction - MAX_FEWER_ENDED:
            return (
                f"Only {candidate.ended_fraction:.0%} of its domain answers end, compared with "
                f"{self.specialist.ended_fraction:.0%} of the specialist's."
            )
        if candidate.full_fraction < MIN_FULL * self.base.full_fraction:
            return (
                f"It still cuts {1 - candidate.full_fraction:.0%} of its answers to general "
                "prompts short."
            )
        if not self.regained(candidate) >= MIN_REGAINED:  # NaN fails too.
            return f"It regains less than {MIN_REGAINED:.0%} of the lost general ability."
        return None

    def start(self, averages: Iterable[Candidate]) -> Candidate:
        """Choose the starting point: the average nearest the base that has enough of the skill.

        Distillation regains general ability much faster than it teaches the skill again.
        """
        score = self.specialist.domain_score
        gain = max(0.0, score - self.base.domain_score)
        needed = max(START_KEPT * score, score - (1 - START_GAIN) * gain)
        usable = [one for one in averages if one.domain_score >= needed]
        return min([self.specialist, *usable], key=lambda one: one.general_kl)

    def progress(self, candidate: Candidate) -> float:
        """Rate a trial by the share that it has regained and the share that it has kept."""
        return self.regained(candidate) + KEPT_WEIGHT * min(1.0, self.kept(candidate))

    def is_ruined(self, trial: Candidate, start: Candidate) -> bool:
        """Return whether a trial lost more of the domain than it regained of general ability.

        A smaller loss is normal early in training, until the student tells the prompts apart.
        """
        gain = self.regained(trial) - self.regained(start)
        return gain < self.kept(start) - self.kept(trial)

    def merit(self, candidate: Candidate) -> float:
        """Add up a model's shares of the domain score, the lost KL and the base's full answers."""
        full = candidate.full_fraction / (self.base.full_fraction or 1.0)
        return min(1.0, self.kept(candidate)) + self.regained(candidate) + min(1.0, full)

    def beats(self, winner: Candidate, loser: Candidate) -> bool:
        """Return whether `winner` is preferred to `loser` under every limit on the domain score."""
        if not self.would_qualify_without_limit(winner) or winner.domain_score < loser.domain_score:
            return False
        if self.uses_intervals:
            return self.merit(winner) >= self.merit(loser)
        return winner.general_kl <= loser.general_kl

    def best(self, candidates: Sequence[Candidate]) -> Candidate | None:
        """Return the best qualifying candidate, or else the closest miss."""
        if qualifying := [one for one in candidates if one.rejection is None]:
            if self.uses_intervals:
                return max(qualifying, key=lambda one: (self.keeps_domain(one), self.merit(one)))
            return min(qualifying, key=lambda one: one.general_kl)
        return max(candidates, key=self._closeness, default=None)

    def _closeness(self, candidate: Candidate) -> tuple[float, float]:
        """Rank the candidates that do not qualify: by their total shortfall, then by their KL."""
        shortfalls = (
            self.min_domain_score - candidate.domain_score,
            MIN_FULL * self.base.full_fraction - candidate.full_fraction,
        )
        return -sum(max(0.0, one) for one in shortfalls), -candidate.general_kl
