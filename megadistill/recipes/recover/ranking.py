"""Chooses the model that `recover` returns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.pipeline.choosing.assessment import DOMAIN, MIN_KL, assess_recovery
from megadistill.recipes.pipeline.choosing.choice import Assessment, choose, lost_abilities
from megadistill.recipes.pipeline.choosing.ranking import Decision, Ranking
from megadistill.recipes.pipeline.choosing.scorers import (
    SCORERS,
    BaseAgreement,
    ClearLosses,
    Collapse,
)
from megadistill.recipes.pipeline.phases.abilities import is_any_lost
from megadistill.recipes.pipeline.report.texts import training_advice
from megadistill.recipes.pipeline.scores.findings import Candidate
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.recover import texts

FINALIST_KINDS = {"average": ("average",), "recovered": ("fit", "trial", "checkpoint", "blend")}


@dataclass(frozen=True, kw_only=True)
class RecoveryRanking(Ranking):
    """The conditions under which a model is better than the specialist."""

    scorers = (*SCORERS, BaseAgreement(), ClearLosses(), Collapse())

    specialist: Candidate
    max_domain_drop: float
    has_lost_ability: bool = False
    """Whether the probes show a lost ability, which ordinary prompts may hardly show."""
    compares_ways: bool = False
    """Whether several runs teach mixed use, so that their steps are ordered by that score."""
    _assessments: dict[Candidate, Assessment] = field(default_factory=dict, init=False)

    @classmethod
    def of(
        cls, context: Context, inputs: Mapping[str, Candidate], doubt: str | None, split: Split
    ) -> Self:
        config = context.workspace.config
        assert isinstance(config, RecoverConfig)
        return cls(
            base=inputs["base"],
            specialist=inputs["specialist"],
            max_domain_drop=config.max_domain_drop,
            metric_doubt=doubt,
            has_lost_ability=is_any_lost(context.workspace),
            compares_ways=config.mixed_use is not None and len(config.mixed_use.ways) > 1,
            split=split,
        )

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

    def gain(self, candidate: Candidate) -> float:
        """Return (model - base) / (specialist - base), or 1 if the specialist gains nothing."""
        own, low, high = (one.domain_score for one in (candidate, self.base, self.specialist))
        return (own - low) / (high - low) if high > low else 1.0

    def regained(self, candidate: Candidate) -> float:
        """Return the fraction of the specialist's general KL that the candidate has removed."""
        return 1 - candidate.general_kl / self.specialist.general_kl

    def obstacle(self) -> str | None:
        """Return why no recovery can be validated, or None."""
        if self.specialist.domain_score <= 0:
            return (
                f"The specialist scores 0 on the {self.split} rows, so there is no way to tell "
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
        """Return the preferred candidate that qualifies, or else the closest miss.

        Later ones are preferred: the last step of a run is the one with the lowest validation loss.
        """
        ordered = sorted(candidates, key=self._preference)[::-1]
        return choose({one: self.assess(one) for one in ordered}) if ordered else None

    def _preference(self, candidate: Candidate) -> tuple[bool, float]:
        is_trained = candidate.kind == "checkpoint"
        is_compared = is_trained and self.compares_ways
        return is_trained, is_compared * (candidate.score("mixed_use") or 0.0)

    def decide(self, candidates: Sequence[Candidate], context: Context) -> Decision:
        made = {
            key: best
            for key, kinds in FINALIST_KINDS.items()
            if (best := self.best([one for one in candidates if one.kind in kinds]))
        }
        winner = self.best([one for one in made.values() if self.rejection(one) is None])
        returned = next((key for key, one in made.items() if one is winner), None)
        named = {key: replace(one, label=texts.table_label(key, one)) for key, one in made.items()}
        advice = training_advice(context.workspace)
        return Decision(
            finalists={"base": self.base, "specialist": self.specialist, **named},
            returned=returned,
            closest=None if returned else next(reversed(made), None),
            verdict=texts.verdict(self, made, returned, candidates, advice),
            warnings=self.assess(winner).warnings if winner else (),
            caveats=texts.limit_caveats(self, winner, context) if winner else (),
        )
