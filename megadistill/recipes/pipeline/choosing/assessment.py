"""The conditions by which `recover` and `specialize` assess a validated model.

These are pure functions of measurements. `choice.choose` compares their results.

A recovered model must keep the domain score within `max_domain_drop`, a quarter of the specialist's
gain, and half of its score in conversations. It must also end its answers, give full answers to
general prompts, and lower the general KL. A specialized model must beat the base model and end its
answers.
"""

import math
from dataclasses import replace
from statistics import fmean

from megadistill.evaluate.metric_check import text_agreement
from megadistill.recipes.diagnose.conversation_table import COLLAPSE, clear_losses
from megadistill.recipes.pipeline.choosing.choice import (
    MIN_DIFFERENT_ROWS,
    Assessment,
    Condition,
    Rows,
    lost_abilities,
)
from megadistill.recipes.pipeline.scores.measurement import Measurement

DOMAIN = "domain"
"""The name of the condition on the domain score."""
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
MIN_SFT_GAIN = 0.5
"""The share of SFT's gain that other specialized models need. Learning less also forgets less."""
MIN_ENDED = 0.5
"""The fraction of its domain answers that a specialized model must finish."""
ENDED_SHARE = 0.8
"""The same minimum, relative to the base model. The stricter of the two applies."""


def assess_recovery(
    model: Measurement,
    base: Measurement,
    specialist: Measurement,
    *,
    max_domain_drop: float,
    doubts_metric: bool = False,
) -> Assessment:
    """Assess a recovered model. If the metric is in doubt, text agreement measures its skill."""
    required = [(1 - max_domain_drop) * score for score in specialist.domain_scores]
    conditions = {DOMAIN: Condition.at_least("domain score", model.domain_scores, required)}
    if doubts_metric:
        own, required = (text_agreements(model, parent) for parent in (specialist, base))
        skill = limit = Condition.at_least("text agreement with the specialist", own, required)
    else:
        skill = gain_condition(model, base, specialist, MIN_GAIN)
        limit = gain_condition(model, base, specialist, min(MIN_GAIN, 1 - max_domain_drop))
    if max_domain_drop < 1:
        conditions["skill"] = limit
    conditions["ended"] = _endings(
        model, [one.ended - MAX_FEWER_ENDED for one in specialist.domain]
    )
    if base.general_full:
        conditions["full"] = Condition.at_least(
            "share of full answers to general prompts",
            model.general_full,
            [MIN_FULL * is_full for is_full in base.general_full],
        )
    conditions["general_kl"] = _kl_condition(model, base, specialist)
    if (own := _in_contexts(model)) and (full := _in_contexts(specialist)):
        required = [COLLAPSE * score for score in full]
        conditions["contexts"] = Condition.at_least("domain score in conversations", own, required)
    return Assessment(
        conditions=conditions,
        losses=recovery_losses(model, base, specialist),
        has_skill=not skill.is_missed,
    )


def assess_specialization(
    model: Measurement,
    base: Measurement,
    *,
    min_domain_score: float,
    checks_endings: bool = True,
    sft: Measurement | None = None,
) -> Assessment:
    """Assess a specialized model. With `sft`, it also needs half of that model's gain."""
    step = min_domain_score - base.domain_score
    required = [score + step for score in base.domain_scores]
    learned = Condition.at_least("domain score", model.domain_scores, required)
    if all(own <= one for own, one in zip(model.domain_scores, base.domain_scores, strict=True)):
        learned = replace(learned, error=0.0)  # No row suggests that it has learned anything.
    conditions = {DOMAIN: learned}
    if sft is not None:
        conditions["skill"] = gain_condition(model, base, sft, MIN_SFT_GAIN)
    has_skill = not any(one.is_missed for one in conditions.values())
    if checks_endings:
        limits = [ENDED_SHARE * one.ended for one in base.domain], [MIN_ENDED] * len(base.domain)
        conditions["ended"] = _endings(model, max(limits, key=sum))
    kl = model.general_kl(base)
    conditions["general_kl"] = Condition.kl_at_most("general KL", [kl], [math.inf])
    losses = tuple(_ability_losses(model, base))
    return Assessment(conditions=conditions, losses=losses, has_skill=has_skill)


def gain_condition(
    model: Measurement, base: Measurement, specialist: Measurement, share: float
) -> Condition:
    """Require a share of the specialist's gain, since the base model may score high too."""
    pairs = zip(base.domain_scores, specialist.domain_scores, strict=True)
    required = [low + share * (high - low) for low, high in pairs]
    subject = f"domain score, which must keep {share:.0%} of the gain over the base model,"
    return Condition.at_least(subject, model.domain_scores, required)


def recovery_losses(
    model: Measurement, base: Measurement, specialist: Measurement
) -> tuple[str, ...]:
    """Name the abilities and the conversation checks that a recovered model clearly fails."""
    losses = _ability_losses(model, base)
    if model.conversations and base.conversations:
        losses += clear_losses(model.conversations, base.conversations, specialist.conversations)
    return tuple(losses)


def text_agreements(first: Measurement, second: Measurement) -> list[float]:
    """Compare two models' answers to each domain row, without the domain metric."""
    pairs = zip(first.domain, second.domain, strict=True)
    return [text_agreement(own.text, other.text) for own, other in pairs]


def _ability_losses(model: Measurement, base: Measurement) -> list[str]:
    """Name the lost abilities. Refusals under a character's prompt are also tested separately."""
    own, other = (one.on_side(model, is_character=True).ability_scores for one in (model, base))
    return lost_abilities(model.ability_scores, base.ability_scores) + lost_abilities(own, other)


def _endings(model: Measurement, required: Rows) -> Condition:
    ended = [answer.ended for answer in model.domain]
    return Condition.at_least("share of domain answers that end", ended, required)


def _kl_condition(model: Measurement, base: Measurement, specialist: Measurement) -> Condition:
    """Require a lower general KL than the specialist's, or no higher one if an ability is back."""
    allowed = specialist.general_kls(base)
    if not _regains_ability(model, base, specialist):
        allowed = [(1 - MIN_REGAINED) * kl for kl in allowed]
    elif fmean(allowed) < MIN_KL:
        allowed = [MIN_KL] * len(allowed)
    return Condition.kl_at_most("general KL", model.general_kls(base), allowed)


def _regains_ability(model: Measurement, base: Measurement, specialist: Measurement) -> bool:
    """Return whether the model regains at least half of any lost ability.

    There is no significance test, because noise could then reject a good model.
    """
    for name in base.ability_scores:
        own, high, low = (sum(one.ability_scores[name]) for one in (model, base, specialist))
        if high - low >= MIN_DIFFERENT_ROWS and own >= (low + high) / 2:
            return True
    return False


def _in_contexts(model: Measurement) -> list[float]:
    """Return each domain row's mean over the contexts, in which its answers are correlated."""
    if (chats := model.conversations) is None:
        return []
    return list(map(fmean, zip(*map(chats.values, chats.checks_of("domain")), strict=True)))
