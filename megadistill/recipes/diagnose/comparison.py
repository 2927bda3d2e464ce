"""Compares two models' scores, and gives each ability a verdict."""

from dataclasses import replace
from statistics import fmean

from megadistill.recipes.diagnose.results import (
    AbilityResult,
    Diagnosis,
    ModelScores,
    ProbeScores,
    Verdict,
)
from megadistill.recipes.diagnose.significance import (
    ALPHA,
    SignFlipTest,
    adjusted_p_values,
    paired_interval,
)

KEPT_MARGIN = 0.05
"""An ability is kept if its interval rules out a larger loss."""
PREREQUISITES = {"no_tool_calls": "tool_calls"}
"""Ability -> the one without which a model passes it by doing nothing."""


def compare(
    base: ModelScores,
    model: ModelScores,
    *,
    base_name: str = "base model",
    model_name: str = "model",
) -> Diagnosis:
    """Compare two models that answered the same items. The names are used in the reasons.

    `model` may omit the abilities that `base` lacks. Any other that it omits is left out.
    """
    # The abilities that the base model lacks stay in the family. Its scores decide which those are,
    # so leaving them out would favor the tests on which it was lucky.
    tests = {
        name: SignFlipTest(differences(scores, model[name]))
        for name, scores in base.items()
        if scores.answers and name in model and model[name].answers
    }
    p_values = adjusted_p_values(tests)
    results = {}
    for name, before in base.items():
        after = model.get(name)
        result = AbilityResult(
            name=name,
            title=before.title,
            verdict="not_applicable",
            items=len(before.answers),
            base=before.mean,
            model=None if after is None else after.mean,
        )
        if reason := _why_lacking(base, name, base_name):
            results[name] = replace(result, reason=reason)
        elif after is not None:
            changes = differences(before, after)
            low, high = paired_interval(changes)
            result = replace(result, difference=fmean(changes), low=low, high=high)
            if after.obstacle:
                reason = f"The {model_name} cannot be asked, because {after.obstacle}."
                results[name] = replace(result, verdict="lost", model=0.0, reason=reason)
            else:
                verdict = _verdict(tests[name].p_value, p_values[name], low)
                reason = _cut_thoughts(after, model_name)
                results[name] = replace(
                    result, verdict=verdict, p_value=p_values[name], reason=reason
                )
    return Diagnosis(abilities=results)


def differences(base: ProbeScores, model: ProbeScores) -> list[float]:
    """Return the model's score minus the base model's by item. One that cannot be asked has 0."""
    if model.obstacle:
        return [-value for value in base.values]
    if [one.item for one in base.answers] != [one.item for one in model.answers]:
        raise ValueError(f"{base.title}: the two models have answered different items")
    return [after - before for before, after in zip(base.values, model.values, strict=True)]


def _verdict(p_value: float, adjusted: float, low: float) -> Verdict:
    if adjusted <= ALPHA:
        return "lost"
    if p_value <= ALPHA:
        return "possible_loss"
    return "kept" if low >= -KEPT_MARGIN else "no_significant_loss"


def _why_lacking(model: ModelScores, ability: str, name: str) -> str:
    """Say why a model does not have an ability, or return nothing if it does."""
    scores = model[ability]
    if scores.mean is None:
        return f"The {name} cannot be asked, because {scores.obstacle}."
    if scores.mean <= scores.floor:
        return _cut_thoughts(scores, name) or f"The {name} scores too low to have anything to lose."
    needed = PREREQUISITES.get(ability)
    if needed in model and _why_lacking(model, needed, name):
        return f'The {name} lacks "{model[needed].title}", which this depends on.'
    return ""


def _cut_thoughts(scores: ProbeScores, name: str) -> str:
    """Say so if the length limit explains the failures on at least a quarter of the items."""
    count = sum(answer.is_cut_in_thought for answer in scores.answers)
    if 4 * count < len(scores.answers):
        return ""
    return (
        f"{count} of the {name}'s {len(scores.answers)} answers were truncated inside their "
        "thought. Raise thought_tokens to let them finish."
    )
