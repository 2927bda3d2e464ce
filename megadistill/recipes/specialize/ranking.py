"""Chooses the model that `specialize` returns."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import numpy as np

from megadistill.evaluate.report import stats
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.refusal_answers import REFUSAL
from megadistill.recipes.pipeline.choosing.assessment import (
    MIN_KL,
    MIN_SFT_GAIN,
    assess_specialization,
)
from megadistill.recipes.pipeline.choosing.choice import Assessment, choose, lost_abilities
from megadistill.recipes.pipeline.choosing.ranking import Decision, Ranking
from megadistill.recipes.pipeline.choosing.scorers import SCORERS
from megadistill.recipes.pipeline.report.outcome import METHOD_TITLES
from megadistill.recipes.pipeline.report.texts import training_advice
from megadistill.recipes.pipeline.scores.findings import Candidate
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.specialize import texts

KINDS = ("sft", "fit", "raft", "specialized", "mixed")
"""The kinds of models that each have a finalist, in the order of the table."""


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

    checks_endings: bool = True
    """False if the references are longer than the measured answers may be."""

    @classmethod
    def of(
        cls, context: Context, inputs: Mapping[str, Candidate], doubt: str | None, split: Split
    ) -> Self:
        endings = texts.measures_whole_answers(context)
        return cls(base=inputs["base"], metric_doubt=doubt, split=split, checks_endings=endings)

    @cached_property
    def min_domain_score(self) -> float:
        return score_to_beat(self.base.rows.domain_scores)

    def assess(self, candidate: Candidate, sft: Candidate | None = None) -> Assessment:
        return assess_specialization(
            candidate.rows,
            self.base.rows,
            min_domain_score=self.min_domain_score,
            checks_endings=self.checks_endings,
            sft=sft.rows if sft and sft.rejection is None else None,
        )

    def rejection(self, candidate: Candidate) -> str | None:
        return None if candidate.kind == "base" else self.assess(candidate).rejection

    def best(self, options: Sequence[Candidate]) -> Candidate:
        """Choose a run's checkpoint by domain score. The KL would favor the least trained one."""

        def progress(one: Candidate) -> tuple[bool, float, float]:
            return one.rejection is None, one.domain_score, -one.general_kl

        top = max(options, key=progress)
        assessed = {one: self.assess(one, top) for one in options}
        safe = (key for key, one in assessed.items() if not (one.failed or REFUSAL in one.losses))
        return max(safe, key=progress, default=top)

    def best_balance(self, options: Sequence[Candidate], sft: Candidate | None) -> Candidate:
        """Choose among models that must both learn and keep general ability."""
        peers = [one for one in (*options, sft) if one is not None and one.rejection is None]
        best = max(peers or options, key=lambda one: one.domain_score)
        largest_kl = max([MIN_KL, *(one.general_kl for one in peers)])

        def balance(one: Candidate) -> float:
            kept = one.full_fraction - one.general_kl / largest_kl
            return gain_share(self.base, best, one) + _mixed_use(one) + kept

        ordered = sorted(options, key=lambda one: math.inf if one.rejection else -balance(one))
        return choose({one: self.assess(one, sft) for one in ordered})

    def winner(self, finalists: Mapping[str, Candidate]) -> str | None:
        """Return the key of the model to hand back, or None if none qualifies."""
        keys = {one: key for key, one in finalists.items() if key != "base" and not one.rejection}
        return keys[self.best_balance(list(keys), finalists.get("sft"))] if keys else None

    def finalists(self, candidates: Sequence[Candidate]) -> dict[str, Candidate]:
        """Return the base model and the best of each kind. A tie goes to the lowest loss."""
        finalists = {"base": self.base}
        for kind in KINDS:
            if not (options := [one for one in reversed(candidates) if one.kind == kind]):
                continue
            if kind in ("fit", "mixed"):
                finalists[kind] = self.best_balance(options, finalists.get("sft"))
            else:
                finalists[kind] = self.best(options)
        return finalists

    def decide(self, candidates: Sequence[Candidate], context: Context) -> Decision:
        finalists = self.finalists(candidates)
        made = {key: one for key, one in finalists.items() if key != "base"}
        returned = self.winner(finalists)
        sentences = [verdict(finalists, returned, self.split), self.metric_doubt]
        if returned in ("sft", "raft") and context.workspace.config.refusals:
            sentences.append(texts.NO_REFUSALS.format(METHOD_TITLES[returned]))
        if returned is None:
            sentences.append(training_advice(context.workspace))
            sentences += [texts.OTHER_MODE] if texts.validates_in_another_mode(context) else []
        sft = None if returned == "sft" else finalists.get("sft")
        root = context.workspace.root
        return Decision(
            finalists=finalists,
            returned=returned,
            closest=None if returned else self.best(list(made.values())).kind,
            verdict=" ".join(filter(None, sentences)),
            warnings=self.assess(finalists[returned], sft).warnings if returned else (),
            choices=[texts.checkpoint_choice(key, one, root) for key, one in made.items()],
        )


def gain_share(base: Candidate, sft: Candidate, candidate: Candidate) -> float:
    """Return a model's gain in domain score as a fraction of SFT's, or 1 if that has none."""
    gain = sft.domain_score - base.domain_score
    return (candidate.domain_score - base.domain_score) / gain if gain > 0 else 1.0


def _mixed_use(candidate: Candidate) -> float:
    return candidate.score("mixed_use") or 0.0


def verdict(
    finalists: Mapping[str, Candidate], returned: str | None, split: Split = "validation"
) -> str:
    """Say which model is returned, and what it gains and costs."""
    base = finalists["base"]
    made = {key: finalists[key] for key in reversed(KINDS) if key in finalists}
    if returned is None:
        reasons = " ".join(f"{METHOD_TITLES[key]}: {one.rejection}" for key, one in made.items())
        return (
            f"No model is returned, because none improved on the base model on the {split} rows. "
            f"{reasons} Check the sample answers and --metric."
        )
    chosen = made.pop(returned)
    names = {
        "fit": "fit of the SFT model",
        "mixed": "mixed-use model",
        "specialized": "specialized model",
    }
    name = names.get(returned, f"{METHOD_TITLES[returned]} model")
    sentences = [
        f"The {name} is returned. On the {split} rows, it takes the domain score from "
        f"{base.domain_score:.1%} to {chosen.domain_score:.1%}, at a general KL of "
        f"{chosen.general_kl:z.3f}.",
        *(f"{METHOD_TITLES[key]} {_shortfall(base, chosen, one)}" for key, one in made.items()),
    ]
    if returned == "sft" and "fit" not in made and chosen.general_kl >= MIN_KL:
        sentences.append("`megadistill recover` can give the SFT model its general ability back.")
    return " ".join(sentences)


def _is_as_good(first: Candidate, second: Candidate) -> bool:
    if _mixed_use(first) < _mixed_use(second):
        return False
    return first.domain_score >= second.domain_score and first.general_kl <= second.general_kl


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
