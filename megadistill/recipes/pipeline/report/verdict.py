"""Judges the returned model by its test results.

It fails only if it misses a limit significantly. A recovered model must keep the domain score
within `max_domain_drop`, a quarter of the specialist's gain, and half of its score in
conversations. It must also end its answers, give full answers to general prompts, and regain
something. A specialized model must beat the base model and end its answers.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from statistics import fmean

from megadistill.recipes.diagnose.conversation_table import COLLAPSE
from megadistill.recipes.pipeline.report.figures import GENERAL_KL, MetricSeries
from megadistill.recipes.pipeline.report.outcome import AbilityOutcome
from megadistill.recipes.pipeline.scores.conditions import Condition, lost_abilities
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.scores.measurement import Measurement

MIN_KL = 0.005
"""A general KL, in nats per token, below which a model has lost nothing measurable."""
MIN_REGAINED = 0.1
"""The fraction of the specialist's general KL to remove, unless an ability is regained."""
MAX_FEWER_ENDED = 0.2
"""How far the fraction of domain answers that end may fall below the specialist's."""
MIN_FULL = 2 / 3
"""The share of the base model's full answers to general prompts that a model must give too."""
MIN_GAIN = 0.25
"""The share of the specialist's gain over the base model that a recovered model must keep."""
MIN_ENDED = 0.5
"""The fraction of its domain answers that a specialized model must finish."""
NOTHING_REGAINED = "It has regained none of the abilities that the specialist lost."
NO_EVIDENCE = (
    "Nothing shows that it has recovered: the general KL was not measured, and no check found an "
    "ability that the specialist lost."
)
ENDED = "share of domain answers that end"


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """Whether a model can be used, and why."""

    text: str
    failure: str | None
    warnings: tuple[str, ...]
    """The limits that it may miss."""


def judge(
    findings: Findings, series: Mapping[str, MetricSeries], abilities: Mapping[str, AbilityOutcome]
) -> Verdict:
    """Judge the returned model."""
    tested = {key: one.measurement for key, one in findings.tested.items()}
    model, base = tested[findings.returned], tested["base"]
    kl = series.get(GENERAL_KL)
    kls = {key: list(values) for key, values in kl.values.items()} if kl else {}
    warnings = []
    if (specialist := tested.get("specialist")) is None:
        ends = Condition.at_least(ENDED, model.ended, [MIN_ENDED] * len(base.domain))
        conditions = [] if findings.cuts_references else [ends]
        obstacle = _no_gain(model, base)
    else:
        conditions = list(_recovery_conditions(findings, model, base, specialist))
        lost = set(lost_abilities(specialist.ability_scores, base.ability_scores))
        has_lost = bool(lost) or any(one.before.verdict == "lost" for one in abilities.values())
        obstacle = _obstacle(specialist, None if has_lost else kls.get("specialist"))
        has_regained = any((one.regained.value or 0) >= 1 / 2 for one in abilities.values())
        better = lost_abilities(specialist.ability_scores, model.ability_scores)
        has_regained |= not lost.isdisjoint(better)  # Refusals are checked even without probes.
        # A voice that is meant to stay also keeps the model away from the base model.
        if not (has_regained or findings.keeps_voice):
            if kls.keys() >= {findings.returned, "specialist"}:
                allowed = [max((1 - MIN_REGAINED) * one, MIN_KL) for one in kls["specialist"]]
                own = kls[findings.returned]
                conditions.append(Condition.kl_at_most("general KL", own, allowed))
            elif has_lost:
                obstacle = obstacle or NOTHING_REGAINED
            else:
                warnings.append(NO_EVIDENCE)
    failure = obstacle or next((str(one) for one in conditions if one.is_failed), None)
    doubts = [one for one in conditions if one.is_missed and not one.is_failed]
    warnings += [f"The test rows are too few to tell whether a limit is met. {d}" for d in doubts]
    opening = "The model meets its limits."
    if findings.fact_questions:
        opening = "The model meets its limits, but was tested only on recall of trained questions."
    if failure or warnings:
        opening = f"The model fails. {failure}" if failure else "The model may miss a limit."
    return Verdict(
        text=" ".join([opening, _skill(findings), *_drift(kls, findings.returned)]),
        failure=failure,
        warnings=tuple(warnings),
    )


def _recovery_conditions(
    findings: Findings, model: Measurement, base: Measurement, specialist: Measurement
) -> Iterator[Condition]:
    kept = 1 - findings.max_domain_drop
    required = [kept * score for score in specialist.domain_scores]
    yield Condition.at_least("domain score", model.domain_scores, required)
    if kept and findings.metric_doubt:
        own, required = (model.text_agreements(parent) for parent in (specialist, base))
        yield Condition.at_least("text agreement with the specialist", own, required)
    elif kept:  # The base model may score high too.
        share = min(MIN_GAIN, kept)
        pairs = zip(base.domain_scores, specialist.domain_scores, strict=True)
        required = [low + share * (high - low) for low, high in pairs]
        subject = f"domain score, which must keep {share:.0%} of the gain over the base model,"
        yield Condition.at_least(subject, model.domain_scores, required)
    yield Condition.at_least(
        ENDED, model.ended, [one - MAX_FEWER_ENDED for one in specialist.ended]
    )
    if not findings.keeps_voice:
        yield _full_answers(model, base)
    if (own := model.scores_in_contexts) and (full := specialist.scores_in_contexts):
        required = [COLLAPSE * score for score in full]
        yield Condition.at_least("domain score in conversations", own, required)


def _full_answers(model: Measurement, base: Measurement) -> Condition:
    required = [MIN_FULL * is_full for is_full in base.full_answers(base)]
    subject = "share of full answers to general prompts"
    return Condition.at_least(subject, model.full_answers(base), required)


def _no_gain(model: Measurement, base: Measurement) -> str | None:
    if model.domain_score > base.domain_score:
        return None
    return "It has not learned the domain. Train it for more steps, or check the rows and --metric."


def _obstacle(specialist: Measurement, kls: list[float] | None) -> str | None:
    """Say why no recovery can succeed. `kls` are the specialist's, if it has lost no ability."""
    if specialist.domain_score <= 0:
        return (
            "The specialist scores 0, so there is no way to tell whether a model keeps its skill. "
            "Read its answers in the report. If they are empty or garbled, check the model and its "
            "chat template. Otherwise, check the prompts' format and --metric."
        )
    if kls and fmean(kls) < MIN_KL:
        return "The specialist has lost no measurable general ability, so keep using it."
    return None


def _skill(findings: Findings) -> str:
    """Say how the model scores in the domain, and whether that score is in doubt."""
    tested = {key: one.measurement for key, one in findings.tested.items()}
    model, base, specialist = tested[findings.returned], tested["base"], tested.get("specialist")
    parent = f", the specialist {specialist.domain_score:.1%}" if specialist else ""
    text = (
        f"On {len(model.domain):,} {findings.fact_questions or 'domain rows'}, it scores "
        f"{model.domain_score:.1%}{parent} and the base model {base.domain_score:.1%}."
    )
    if findings.fact_questions:
        text += " That measures recall, and not knowledge."
    if findings.metric_doubt and specialist:
        own, other = (fmean(one.text_agreements(specialist)) for one in (model, base))
        text += (
            f" {findings.metric_doubt} The model's text agreement with the specialist is "
            f"{own:.0%}, and the base model's {other:.0%}."
        )
    return text


def _drift(kls: Mapping[str, list[float]], returned: str) -> Iterator[str]:
    if kls.keys() >= {returned, "specialist"}:
        own, parent = (fmean(kls[key]) for key in (returned, "specialist"))
        yield (
            f"On general prompts, its KL divergence from the base model is {own:z.3f} nats per "
            f"token, and the specialist's {parent:z.3f}."
        )
