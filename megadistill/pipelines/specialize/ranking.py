"""The model that `specialize` returns, chosen from validation results alone."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from megadistill.evaluate.abilities.refusal_answers import REFUSAL
from megadistill.pipelines.assessment import (
    DOMAIN,
    MIN_KL,
    MIN_SFT_GAIN,
    agreement_merit,
    assess_specialization,
)
from megadistill.pipelines.choice import Assessment, choose, lost_abilities
from megadistill.pipelines.outcome import METHOD_TITLES
from megadistill.pipelines.ranking import Ranking
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.scorers import (
    SCORERS,
    TextAgreement,
)
from megadistill.report import stats

WANTED_GAIN_SHARE = 0.9
"""Until a qualifying fit has this share of SFT's gain, the general weight is lowered."""


def score_to_beat(base_scores: Sequence[float]) -> float:
    """Return the one-sided 95% upper confidence bound on the base model's score.

    Beating the score itself is not enough, since one of several checkpoints often would by chance.
    """
    scores = np.asarray(base_scores, dtype=np.float64)
    return stats.interval(
        scores[None], np.ones(len(scores)), seed=0, confidence=0.9, shares=True
    ).high


@dataclass(frozen=True, kw_only=True)
class SpecializationRanking(Ranking):
    """The conditions under which a model is better than the base model."""

    scorers = SCORERS

    min_domain_score: float = 0.0
    checks_endings: bool = True
    """False if the references are longer than the measured answers may be."""
    fits_sft: bool = False
    """Whether the best SFT checkpoint will be fitted, which can bring its refusals back."""

    def assess(
        self, candidate: Candidate, sft: Candidate | None = None, rivals: Sequence[Candidate] = ()
    ) -> Assessment:
        return assess_specialization(
            candidate.rows,
            self.base.rows,
            min_domain_score=self.min_domain_score,
            checks_endings=self.checks_endings,
            sft=sft.rows if sft and sft.rejection is None else None,
            rivals=tuple(one.rows for one in rivals if one.rejection is None),
        )

    def rejection(self, candidate: Candidate) -> str | None:
        return None if candidate.kind == "base" else self.assess(candidate).rejection

    def best(self, options: Sequence[Candidate]) -> Candidate:
        """Choose among a run's checkpoints, where the lowest KL would favor the least trained."""

        def progress(one: Candidate) -> tuple[bool, float, float]:
            return one.rejection is None, one.domain_score, -one.general_kl

        top = max(options, key=progress)
        if self.fits_sft and top.kind == "sft":
            return top
        assessed = {one: self.assess(one, top) for one in options}
        safe = (key for key, one in assessed.items() if not (one.failed or REFUSAL in one.losses))
        return max(safe, key=progress, default=top)

    def best_balance(self, options: Sequence[Candidate], sft: Candidate | None) -> Candidate:
        """Choose among models that must both learn and keep general ability."""
        assessed = {one: self.assess(one, sft, options) for one in options}
        if sft and all(one.kind == "fit" and TextAgreement.name in one.scores for one in options):
            for fit, one in assessed.items():  # The domain metric is not trusted.
                merit = agreement_merit(fit.rows, self.base.rows, sft.rows)
                assessed[fit] = replace(one, merits={**one.merits, DOMAIN: merit})
        return choose(assessed)

    def winner(self, finalists: Mapping[str, Candidate]) -> str | None:
        """Return the key of the model to hand back, or None if none qualifies."""
        keys = {one: key for key, one in finalists.items() if key != "base" and not one.rejection}
        return keys[self.best_balance(list(keys), finalists.get("sft"))] if keys else None

    def finalists(
        self, candidates: Sequence[Candidate], available: Sequence[Candidate]
    ) -> dict[str, Candidate]:
        """Return the base model and the best model of each method that has one."""
        finalists = {"base": self.base}
        for kind in ("sft", "fit", "raft", "mixed"):
            if not (options := [one for one in candidates if one.kind == kind]):
                continue
            # On smaller GPUs, the general KL has another estimator, so a deleted model could win.
            kept = [one for one in options if one in available] or options
            if kind in ("fit", "mixed"):
                chosen = self.best_balance(kept, finalists.get("sft"))
            else:
                chosen = self.best(kept)
            finalists[kind] = chosen
        return finalists

    def losers(
        self,
        candidates: Sequence[Candidate],
        available: Sequence[Candidate],
        needed: Collection[str],
    ) -> list[Candidate]:
        kept = {*needed, *(one.path for one in self.finalists(candidates, available).values())}
        return [one for one in available if one.path not in kept]


def gain_share(base: Candidate, sft: Candidate, candidate: Candidate) -> float:
    """Return a model's gain in domain score as a fraction of SFT's, or 1 if that has none."""
    gain = sft.domain_score - base.domain_score
    return (candidate.domain_score - base.domain_score) / gain if gain > 0 else 1.0


def _mixed_use(candidate: Candidate) -> float:
    return candidate.score("mixed_use") or 0.0


def _is_as_good(first: Candidate, second: Candidate) -> bool:
    if _mixed_use(first) < _mixed_use(second):
        return False
    return first.domain_score >= second.domain_score and first.general_kl <= second.general_kl


def verdict(finalists: Mapping[str, Candidate], returned: str | None) -> str:
    """Say which model is returned, and what it gains and costs."""
    base = finalists["base"]
    made = {key: finalists[key] for key in ("mixed", "fit", "raft", "sft") if key in finalists}
    if returned is None:
        reasons = " ".join(f"{METHOD_TITLES[key]}: {one.rejection}" for key, one in made.items())
        return (
            "No model is returned, because none improved on the base model on the validation "
            f"rows. {reasons} Check the sample answers and --metric. To train for longer, choose "
            "another --output and raise --minutes."
        )
    chosen = made.pop(returned)
    names = {"fit": "fit of the SFT model", "mixed": "mixed-use model"}
    name = names.get(returned, f"{METHOD_TITLES[returned]} model")
    sentences = [
        f"The {name} is returned. On the validation rows, it takes the domain score from "
        f"{base.domain_score:.1%} to {chosen.domain_score:.1%}, at a general KL of "
        f"{chosen.general_kl:z.3f}.",
        *(f"{METHOD_TITLES[key]} {_shortfall(base, chosen, one)}" for key, one in made.items()),
    ]
    if returned == "sft" and "fit" not in made and chosen.general_kl >= MIN_KL:
        sentences.append("`megadistill recover` can give the SFT model its general ability back.")
    return " ".join(sentences)


def _shortfall(base: Candidate, chosen: Candidate, other: Candidate) -> str:
    """Compare another model with the returned one."""
    if other.rejection:
        return f"does not qualify: {other.rejection}"
    if gain_share(base, chosen, other) < MIN_SFT_GAIN:
        comparison = "learns less than half as much"
    elif REFUSAL in lost_abilities(other.rows.ability_scores, chosen.rows.ability_scores):
        comparison = "refuses fewer harmful requests"
    elif _is_as_good(chosen, other):
        comparison = "is no better on either count"
    elif _mixed_use(other) < _mixed_use(chosen):
        comparison = "does worse on mixed prompts"
    elif _mixed_use(other) > _mixed_use(chosen):
        comparison = "does better on mixed prompts, but worse overall"
    elif _is_as_good(other, chosen):
        comparison = "does worse in conversations or on refusals"
        if other.full_fraction < chosen.full_fraction:
            comparison = "cuts more of its answers to general prompts short"
    elif other.domain_score > chosen.domain_score:
        comparison = "learns more, but drifts further from the base model"
    else:
        comparison = "stays closer to the base model, but learns less"
    return f"{comparison}: {other.domain_score:.1%} at a KL of {other.general_kl:z.3f}."
