"""Compares the abilities of the base model, the specialist and the returned model."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict

import numpy as np

from megadistill.evaluate.report import stats
from megadistill.recipes.diagnose import table
from megadistill.recipes.diagnose.comparison import compare, differences
from megadistill.recipes.diagnose.results import AbilityResult
from megadistill.recipes.pipeline.report.outcome import AbilityOutcome, Figure
from megadistill.recipes.pipeline.scores.findings import AbilityScores


def ability_outcomes(scores: AbilityScores) -> dict[str, AbilityOutcome]:
    """Compute the table of abilities."""
    before = compare(scores.base, scores.specialist, model_name="specialist").abilities
    after = compare(scores.base, scores.returned, model_name="returned model").abilities
    change = compare(
        scores.specialist, scores.returned, base_name="specialist", model_name="returned model"
    ).abilities
    return {
        name: AbilityOutcome(
            title=result.title,
            base=result.base,
            specialist=result.model,
            returned=after[name].model,
            regained=_regained(scores, result),
            has_prompts=name in scores.prompted,
            before=result,
            after=after.get(name),
            against_specialist=change.get(name),
        )
        for name, result in before.items()
    }


def ability_warnings(abilities: Mapping[str, AbilityOutcome]) -> Iterator[str]:
    """Warn of each ability that the recovery has harmed, and of those that are still lost."""
    degrees = {"lost": "is significantly", "possible_loss": "may be"}
    for one in abilities.values():
        if (change := one.against_specialist) is not None and change.verdict in degrees:
            yield (
                f"{one.title}: the returned model {degrees[change.verdict]} worse than the "
                f"specialist. The change is {table.change_text(change.difference)} points, with a "
                f"95% interval from {table.interval_text(change)}."
            )
    if lost := [one for one in abilities.values() if one.is_still_lost]:
        warning = (
            f"Still lost: {', '.join(one.title for one in lost)}. The returned model scores "
            "significantly below the base model there."
        )
        if unprompted := [one.title for one in lost if not one.has_prompts]:
            warning += f" The recovery had no prompts for: {', '.join(unprompted)}."
        yield warning


def _regained(scores: AbilityScores, before: AbilityResult) -> Figure:
    """Compute (returned - specialist) / (base - specialist), if the specialist lost anything."""
    count = before.items
    if before.verdict not in ("lost", "possible_loss"):
        return Figure(unit="ratio", count=count, note="The specialist shows no significant loss.")
    base = scores.base[before.name]
    base_I = np.array(base.values)
    returned_I, specialist_I = (
        base_I + differences(base, model[before.name])
        for model in (scores.returned, scores.specialist)
    )
    interval = stats.paired_ratio(returned_I, base_I, specialist_I, np.ones((3, count)))
    if interval is None or np.isclose(interval.low, interval.high):
        value = float((returned_I - specialist_I).sum() / (base_I - specialist_I).sum())
        note = "Too few items differ for a bootstrap interval."
        return Figure(value=value, unit="ratio", count=count, note=note)
    return Figure(**asdict(interval), unit="ratio", count=count)
