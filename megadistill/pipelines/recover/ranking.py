"""The choices that `recover` makes from validation results. Test rows play no part in them."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace

from megadistill.pipelines.assessment import DOMAIN, MIN_KL, assess_recovery, gain_condition
from megadistill.pipelines.choice import Assessment, choose, lost_abilities
from megadistill.pipelines.ranking import Ranking
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.scorers import (
    SCORERS,
    BaseAgreement,
    ClearLosses,
    Collapse,
)

KEPT_WEIGHT = 3.0
"""The weight of the domain in a trial. A slower run catches up on general ability later, but one
that has lost part of the domain may not get it back.
"""
START_KEPT = 0.85
START_GAIN = 0.6
"""The fractions of the specialist's domain score, and of its gain over the base model, that a
starting point must have.
"""
WANTED_GAIN = 0.9
"""The share of the specialist's gain that ends the search. A looser `max_domain_drop` lowers it."""
FINALIST_KINDS = {"average": ("average",), "recovered": ("fit", "trial", "checkpoint", "blend")}


@dataclass(frozen=True, kw_only=True)
class RecoveryRanking(Ranking):
    """The conditions under which a model is better than the specialist."""

    scorers = (*SCORERS, BaseAgreement(), ClearLosses(), Collapse())

    specialist: Candidate
    max_domain_drop: float
    has_lost_ability: bool = False
    """Whether the probes show a lost ability, which ordinary prompts may hardly show."""
    _assessments: dict[Candidate, Assessment] = field(default_factory=dict, init=False)

    def assess(self, candidate: Candidate) -> Assessment:
        if candidate not in self._assessments:
            self._assessments[candidate] = assess_recovery(
                candidate.rows,
                self.base.rows,
                self.specialist.rows,
                max_domain_drop=self.max_domain_drop,
                doubts_metric=self.metric_doubt is not None,
            )
        return self._assessments[candidate]

    @property
    def min_domain_score(self) -> float:
        return (1 - self.max_domain_drop) * self.specialist.domain_score

    def kept(self, candidate: Candidate) -> float:
        """Return the candidate's domain score as a fraction of the specialist's."""
        return candidate.domain_score / self.specialist.domain_score

    def gain(self, candidate: Candidate) -> float:
        """Return (model - base) / (specialist - base), or 1 if the specialist gains nothing."""
        own, low, high = (one.domain_score for one in (candidate, self.base, self.specialist))
        return (own - low) / (high - low) if high > low else 1.0

    def likeness_to_base(self, candidate: Candidate) -> bool:
        """Return whether a model seems to have lost the skill, and the user minds that."""
        condition = self.assess(candidate).conditions.get("skill")
        return condition is not None and condition.is_missed

    def regained(self, candidate: Candidate) -> float:
        """Return the fraction of the specialist's general KL that the candidate has removed."""
        return 1 - candidate.general_kl / self.specialist.general_kl

    def keeps_domain(self, candidate: Candidate) -> bool:
        """Return False only if the rows show that a model is below the domain limit."""
        return DOMAIN not in self.assess(candidate).failed

    def clear_losses(self, candidate: Candidate) -> int:
        """Count the conversation checks and abilities that a model clearly fails."""
        return len(self.assess(candidate).losses)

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
        lost = lost_abilities(self.specialist.rows.ability_scores, self.base.rows.ability_scores)
        if kl <= 0 or (kl < MIN_KL and not (lost or self.has_lost_ability)):
            return (
                "The specialist has lost no measurable general ability: its KL divergence from the "
                f"base model is {kl:.3f} nats per token. Keep using it."
            )
        return None

    def rejection(self, candidate: Candidate) -> str | None:
        if candidate.kind in ("base", "specialist"):
            return "It is one of the inputs."
        if self.obstacle() is not None:
            return "No recovery could be validated."
        return self.assess(candidate).rejection

    def would_qualify_without_limit(self, candidate: Candidate) -> bool:
        """Return whether nothing but its domain score could disqualify the candidate."""
        if candidate.kind in ("base", "specialist") or self.obstacle() is not None:
            return False
        assessment = self.assess(candidate)
        return assessment.has_skill and set(assessment.failed) <= {DOMAIN}

    def best(self, candidates: Sequence[Candidate]) -> Candidate | None:
        """Return the best qualifying candidate, or else the closest miss."""
        return choose({one: self.assess(one) for one in candidates}) if candidates else None

    def beats(self, winner: Candidate, loser: Candidate) -> bool:
        """Return whether `winner` is preferred to `loser` under every limit on the domain score."""
        if winner.domain_score < loser.domain_score or not self.would_qualify_without_limit(winner):
            return False
        if winner.rejection and not loser.rejection:  # The lower score has the wider interval.
            return False
        unlimited = {one: replace(self.assess(one), conditions={}) for one in (winner, loser)}
        return choose(unlimited) is winner

    def finalists(
        self, candidates: Sequence[Candidate], available: Sequence[Candidate]
    ) -> dict[str, Candidate]:
        finalists = {"base": self.base, "specialist": self.specialist}
        for key, kinds in FINALIST_KINDS.items():
            if best := self.best([one for one in available if one.kind in kinds]):
                finalists[key] = best
        return finalists

    def losers(
        self,
        candidates: Sequence[Candidate],
        available: Sequence[Candidate],
        needed: Collection[str],
    ) -> list[Candidate]:
        rivals = [one for one in available if one.kind not in ("base", "specialist", "blend")]
        kept = {*needed, *(one.path for one in self.finalists(candidates, rivals).values())}
        # A finalist may be below the limit, and the user may prefer the best model that is not.
        within = [one for one in rivals if not self.assess(one).conditions[DOMAIN].is_missed]
        kept |= {one.path for one in self.finalists(candidates, within).values()}
        losers = []
        for one in list(rivals):
            others = (other for other in rivals if other is not one)
            if one.path not in kept and any(self.beats(other, one) for other in others):
                rivals.remove(one)
                losers.append(one)
        return losers


class HighestMerit(RecoveryRanking):
    """The rule after a fit, which also decides whether to search for more of the gain."""

    def keeps_gain(self, candidate: Candidate, share: float) -> bool:
        """Return False only if a trusted metric shows that a model lacks this share of the gain."""
        needed = min(share, 1 - self.max_domain_drop)
        condition = gain_condition(candidate.rows, self.base.rows, self.specialist.rows, needed)
        return bool(self.metric_doubt) or needed <= 0 or not condition.is_failed


class TrainingRanking(RecoveryRanking):
    """The rule of the methods that only train, which also chooses their start and their rate."""

    def beats(self, winner: Candidate, loser: Candidate) -> bool:
        """Also keep a model with a lower general KL, as the releases that ranked by it did."""
        return super().beats(winner, loser) and winner.general_kl <= loser.general_kl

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

    def needs_repair(self, candidate: Candidate) -> bool:
        """Return whether a model has lost more than half of what it may lose of the domain."""
        return self.kept(candidate) < 1 - self.max_domain_drop / 2
