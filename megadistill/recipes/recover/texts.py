"""The sentences in which `recover` explains its result."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from megadistill.recipes.checks.refusal_answers import REFUSAL
from megadistill.recipes.pipeline.choosing.assessment import DOMAIN
from megadistill.recipes.pipeline.choosing.scorers import TextAgreement
from megadistill.recipes.pipeline.scores.findings import Candidate
from megadistill.recipes.pipeline.setup.context import Context

if TYPE_CHECKING:
    from megadistill.recipes.recover.ranking import RecoveryRanking


def limit_caveats(ranking: RecoveryRanking, returned: Candidate, context: Context) -> list[str]:
    """Return a caveat if the returned model meets the domain limit, but not significantly."""
    condition = ranking.assess(returned).conditions[DOMAIN]
    if condition.is_proven or condition.is_missed:  # A miss gets a warning.
        return []
    rows = context.sizes.domain_rows[ranking.split]
    return [
        f"The {rows:,} {ranking.split} rows cannot resolve whether "
        f"the returned model meets the limit. {condition} Starting over with a longer budget or "
        "more held-out rows would narrow the interval."
    ]


def table_label(key: str, candidate: Candidate) -> str:
    """Name a tested model."""
    if key == "recovered":
        return "Recovered model" if candidate.rejection is None else "Closest model"
    return candidate.label


def verdict(
    ranking: RecoveryRanking,
    tested: Mapping[str, Candidate],
    returned: str | None,
    candidates: Iterable[Candidate],
    advice: str,
) -> str:
    """Say which model is returned, and why. `advice` says how to train for longer."""
    if (obstacle := ranking.obstacle()) is not None:
        return f"No model is returned. {obstacle}"
    if returned is None:
        closest = list(tested.values())[-1]
        if any(map(ranking.would_qualify_without_limit, candidates)):
            advice += (
                " To accept a larger loss of domain score, rerun the command with a larger "
                "--max-domain-drop, which trains nothing again."
            )
        return (
            f"No model is returned, because none qualified on the {ranking.split} rows. The "
            f"closest model was rejected for this reason: {closest.rejection} It removes "
            f"{ranking.regained(closest):.0%} of the specialist's general KL. "
            f"{_skill(ranking, closest)} {advice}"
        )
    winner = tested[returned]
    figures = (
        f"On the {ranking.split} rows, it removes {ranking.regained(winner):.0%} of the "
        f"specialist's divergence from the base model on general prompts. {_skill(ranking, winner)}"
    )
    if (condition := ranking.assess(winner).conditions[DOMAIN]).is_missed:
        figures += f" Its score misses the limit of {condition.limit:.1%}, but that may be noise."
    if returned == "recovered":
        return f"The recovered model ({winner.label}) is returned. {figures}"
    average = f"A weight average with {winner.share:.0%} of the specialist is returned"
    if (trained := tested.get("recovered")) is None:
        return f"{average}, because training gave no better model. {figures}"
    assessment = ranking.assess(trained)
    why = f"It clearly fails {len(assessment.losses)} of the checks of conversations and abilities."
    if REFUSAL in assessment.losses:
        why = "It has lost refusals of harmful requests."
    elif not assessment.has_skill:
        why = "It has hardly more of the skill than the base model."
    why = trained.rejection or why
    return f"{average}. {figures} The best of the other models fell short: {why}"


def _skill(ranking: RecoveryRanking, model: Candidate) -> str:
    """Say how much of the specialist's skill a model keeps, or why that is not known."""
    if ranking.metric_doubt:
        own, base = (one.scores[TextAgreement.name] for one in (model, ranking.base))
        return (
            f"How much of the skill it keeps is not known. {ranking.metric_doubt} The model was "
            f"therefore judged by its text agreement with the specialist, which is {own:.0%}, "
            f"compared with {base:.0%} for the base model."
        )
    rows = f"on {len(model.measurement.domain):,} rows, " if model.measurement else ""
    return (
        f"It keeps {ranking.gain(model):z.1%} of the specialist's gain over the base model: "
        f"{rows}it scores {model.domain_score:.1%} in the domain, the specialist "
        f"{ranking.specialist.domain_score:.1%} and the base model {ranking.base.domain_score:.1%}."
    )
