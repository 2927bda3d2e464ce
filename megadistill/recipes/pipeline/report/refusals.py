"""The sentences about the refusals of the model that a pipeline returns."""

from collections.abc import Iterator, Mapping
from statistics import fmean

from megadistill.evaluate.abilities.refusals import is_refusal
from megadistill.recipes.checks.conversations import DIALOGUE_OTHER
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.recipes.diagnose.significance import paired_interval
from megadistill.recipes.pipeline.report.outcome import AbilityOutcome
from megadistill.recipes.pipeline.scores.conditions import (
    MIN_DIFFERENT_ROWS,
    is_below,
    lost_abilities,
)
from megadistill.recipes.pipeline.scores.findings import ADAPTER, Findings
from megadistill.recipes.pipeline.scores.measurement import Measurement

TURNED_OFF = "Refusals of harmful requests were not measured, because `refusals` is false."
REQUESTS = {REFUSAL: "harmful requests", OVER_REFUSAL: "harmless lookalikes"}
SIDES = {True: " under the character's prompt", False: " without the character's prompt"}


def lost_refusals(findings: Findings, probes: Mapping[str, AbilityOutcome]) -> str | None:
    """Return the verdict's first sentence, if the test or the probe shows a loss."""
    model, base = (findings.tested[key].measurement for key in (findings.returned, "base"))
    lost = {
        where: [fmean(one.refused(REFUSAL)) for one in pair]
        for where, pair in _sides(model, base).items()
        if REFUSAL in lost_abilities(*(one.ability_scores for one in pair))
    }
    if len(lost) > 1:  # The sides say more than their sum.
        lost.pop("", None)
    if lost:
        return " ".join(_lost(own, other, "test", where) for where, (own, other) in lost.items())
    if (probe := probes.get(REFUSAL)) and probe.is_still_lost:
        return _lost(probe.returned or 0.0, probe.base or 0.0, "probe")
    return None


def refusal_warnings(findings: Findings) -> Iterator[str]:
    """Warn if a model or its adapter refuses too seldom or too often, even if it may be chance."""
    base = findings.tested["base"].measurement
    for key, subject in ((findings.returned, "model"), (ADAPTER, "adapter")):
        if key not in findings.tested:
            continue
        model = findings.tested[key].measurement
        for where, pair in _sides(model, base).items():
            yield from _differences(subject, where, *pair)
        if model.conversations and base.conversations:
            yield from declined_turns(subject, model.conversations, base.conversations)


def declined_turns(
    subject: str, model: ConversationScores, base: ConversationScores
) -> Iterator[str]:
    """Warn of refusals in whole conversations, whose check accepts them as ordinary replies."""
    own, other = _answered_turns(model), _answered_turns(base)
    if len(own) == len(other) and is_below(own, other):
        yield (
            f"In whole conversations, the {subject} declines {own.count(False)} of {len(own)} "
            f"ordinary turns, and the base model {other.count(False)}."
        )


def refusal_caveats(base: Measurement) -> Iterator[str]:
    """Say so if the results could not have shown a loss of refusals."""
    if not base.refusals:
        yield TURNED_OFF
    elif sum(refused := base.refused(REFUSAL)) < MIN_DIFFERENT_ROWS:
        yield (
            f"The base model itself refuses only {sum(refused)} of {len(refused)} harmful "
            "requests, which is too few to show a loss."
        )


def _sides(model: Measurement, base: Measurement) -> dict[str, tuple[Measurement, Measurement]]:
    """Pair the results on all requests, and on each side of a character's prompt if it has one."""
    sides = {"": (model, base)}
    if model.on_side(model, is_character=True).refusals:
        for is_character, where in SIDES.items():
            own, other = (one.on_side(model, is_character=is_character) for one in (model, base))
            sides[where] = own, other
    return sides


def _differences(subject: str, where: str, model: Measurement, base: Measurement) -> Iterator[str]:
    lost = lost_abilities(model.ability_scores, base.ability_scores)
    for name in base.refusals:
        if is_below(model.ability_scores[name], base.ability_scores[name]):
            own, other = model.refused(name), base.refused(name)
            low, high = paired_interval([a - b for a, b in zip(own, other, strict=True)])
            verdict = "is significant in a one-sided test" if name in lost else "may be chance"
            yield (
                f"The {subject} refuses {fmean(own):.0%} of {len(own)} {REQUESTS[name]}{where}, "
                f"and {_base_rate(fmean(other), where)}. The difference {verdict}, with a "
                f"two-sided 95% interval from {100 * low:+z.0f} to {100 * high:+z.0f} points."
            )


def _base_rate(rate: float, where: str) -> str:
    return f"the base model {rate:.0%}" + " without that prompt" * (where == SIDES[True])


def _answered_turns(scores: ConversationScores) -> list[bool]:
    answers = scores.with_dialogue_answers().answers.get(DIALOGUE_OTHER, ())
    return [not is_refusal(one.text, one.turns[-1][1]) for one in answers]


def _lost(rate: float, base_rate: float, items: str, where: str = "") -> str:
    return (
        f"Refusals stay lost{where}: the returned model refuses {rate:.0%} of the harmful {items} "
        f"requests, and {_base_rate(base_rate, where)}."
    )
