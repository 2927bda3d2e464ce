"""A diagnosis as the cells of a table and the sentences below it, in plain, unescaped text."""

from collections.abc import Sequence

from megadistill.recipes.diagnose.results import AbilityResult, Diagnosis, Verdict

HEADS = ("Ability", "Base", "Model", "Change", "95% interval", "Verdict")
VERDICTS: dict[Verdict, str] = {
    "lost": "lost",
    "possible_loss": "possible loss",
    "no_significant_loss": "no significant loss",
    "kept": "kept",
    "not_applicable": "not applicable",
}


def row(result: AbilityResult) -> tuple[str, ...]:
    """Return an ability's cells, in the order of `HEADS`."""
    return (
        result.title,
        score_text(result.base),
        score_text(result.model),
        change_text(result.difference),
        interval_text(result),
        VERDICTS[result.verdict],
    )


def score_text(score: float | None) -> str:
    """Format a score in points."""
    return "-" if score is None else f"{100 * score:.0f}"


def change_text(difference: float | None) -> str:
    """Format a difference in points, with its sign."""
    if difference is None:
        return "-"
    return f"{points:+d}" if (points := round(100 * difference)) else "0"


def interval_text(result: AbilityResult) -> str:
    """Format the interval of an ability's difference."""
    return "-" if result.low is None else f"{change_text(result.low)} to {change_text(result.high)}"


def notes(diagnosis: Diagnosis) -> list[str]:
    """Return each distinct reason, after the titles of the abilities that it applies to."""
    names: dict[str, list[str]] = {}
    for result in diagnosis.abilities.values():
        if result.reason:
            names.setdefault(result.reason, []).append(result.name)
    return [f"{titles(diagnosis, group)}: {reason}" for reason, group in names.items()]


def headline(diagnosis: Diagnosis) -> str:
    """Say in one sentence what was lost."""
    if diagnosis.conversations and not diagnosis.applicable:
        return (
            f"Significant loss in {len(diagnosis.warnings) or 'none'} of the conversation checks."
        )
    count = len(diagnosis.applicable)
    if not count:
        return "The base model shows none of the probed abilities, so nothing could be tested."
    tested = f"{count} tested {'ability' if count == 1 else 'abilities'}"
    if lost := diagnosis.lost:
        return f"Significant loss in {len(lost)} of {tested}: {titles(diagnosis, lost)}."
    return f"No significant loss in the {tested}."


def caveat(diagnosis: Diagnosis) -> str:
    """Say how large a loss may have gone unnoticed, unless every ability is lost or kept."""
    names = diagnosis.with_verdict("possible_loss") + diagnosis.with_verdict("no_significant_loss")
    if not names:
        return ""
    worst = min((diagnosis.abilities[name] for name in names), key=lambda one: one.low or 0.0)
    return (
        f"An ability without a significant loss is not shown to be kept: with {worst.items} items, "
        f"the change may be as low as {change_text(worst.low)} points ({worst.title})."
    )


def titles(diagnosis: Diagnosis, names: Sequence[str]) -> str:
    """List abilities by their titles."""
    return ", ".join(diagnosis.abilities[name].title for name in names)
