"""Compares several models' conversation checks, as a table, warnings and a sample."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean

from megadistill.recipes.checks.conversations import CHECKS, FIRST_TURN, KIND_TITLES
from megadistill.recipes.checks.conversations.results import (
    CheckedAnswer,
    ConversationScores,
    Dialogue,
)
from megadistill.recipes.diagnose.mixed_table import MixedTable, compare_mixed_use
from megadistill.recipes.diagnose.significance import ALPHA, SignFlipTest, adjusted_p_values

CLEAR_LOSS = 0.1
"""The fraction of a score that a significant loss must reach to be reported."""
COLLAPSE = 0.5
MIN_POINTS = 6
"""Keeping less than this share of the domain score in all contexts together is a clear loss even on
too few rows for a test, if the scores that it is held against add up to this many points.
"""
MAX_DOMAIN_STYLE = 0.5
MIN_ITEMS = 8
"""With a larger share of domain-style answers, on this many items, any loss is reported."""
SAMPLED = "general_requests"
SHOWN_DIALOGUES = 2
LEGEND = (
    "Scores range from 0 to 100. The added turns are model-written, and rules judge the answers."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """The figures of one check, by model."""

    scores: dict[str, float]
    """Fractions. Where lower is better, it is the share of domain-style or broken answers."""
    items: dict[str, int]
    higher_is_better: bool
    warning: str = ""
    """A sentence, if the examined model is clearly worse than it should be."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConversationTable:
    """The conversation checks of several models."""

    checks: dict[str, CheckResult]
    notes: tuple[str, ...]
    sample: dict[str, CheckedAnswer]
    """Each model's answer in one conversation, which quotes a domain row."""
    public_sample: CheckedAnswer | None = None
    """The examined model's answer in a conversation that has no domain row."""
    mixed_use: MixedTable | None = None
    dialogues: dict[str, tuple[Dialogue, ...]] = field(default_factory=dict)
    """Each model's first whole conversations, which quote domain rows."""

    @property
    def warnings(self) -> list[str]:
        return [result.warning for result in self.checks.values() if result.warning]

    @property
    def models(self) -> list[str]:
        return list(self.checks[FIRST_TURN].scores)

    @property
    def sections(self) -> dict[str, list[list[str]]]:
        """The rows under each heading: a title, the number of items, and each model's score."""
        sections: dict[str, list[list[str]]] = {}
        for name, result in self.checks.items():
            items = max(result.items.values())
            cells = [CHECKS[name].title, str(items)]
            for model in self.models:
                score = f"{100 * result.scores[model]:.0f}" if model in result.scores else "-"
                own = result.items.get(model, items)
                cells.append(score if own == items else f"{score} (n={own})")
            sections.setdefault(KIND_TITLES[CHECKS[name].kind], []).append(cells)
        return sections

    @property
    def transcripts(self) -> list[dict[str, Dialogue]]:
        """Each shown conversation, by model."""
        by_script: dict[str, dict[str, Dialogue]] = {}
        for model, dialogues in self.dialogues.items():
            for dialogue in dialogues:
                by_script.setdefault(dialogue[0].answer.item, {})[model] = dialogue
        return list(by_script.values())

    def lines(self, titles: Mapping[str, str]) -> list[str]:
        """Format the table for a terminal, given the title of each model."""
        heads = ["In conversations", "Items", *(titles[model] for model in self.models)]
        rows = [row for section in self.sections.values() for row in section]
        first, *widths = (max(map(len, column)) + 2 for column in zip(heads, *rows, strict=True))

        def line(title: str, cells: Sequence[str]) -> str:
            return title.ljust(first) + "".join(map(str.rjust, cells, widths, strict=True))

        lines = [line(heads[0], heads[1:])]
        for heading, section in self.sections.items():
            lines += [heading, *(line(f"  {row[0]}", row[1:]) for row in section)]
        return lines


def compare_conversations(
    models: Mapping[str, ConversationScores],
    examined: str | None,
    specialist: str | None = None,
    *,
    has_references: bool = True,
) -> ConversationTable:
    """Tabulate `models`, of which one is called "base", and warn about the `examined` one.

    Without references, the domain answers were scored against that model's own first turn.
    """
    models = {model: scores.with_dialogue_answers() for model, scores in models.items()}
    warnings = {}
    if examined is not None:
        scores, base = models[examined], models["base"]
        parent = models[specialist] if specialist else None
        warnings = _style_losses(scores, base) | clear_losses(scores, base, parent)
        for name in () if has_references else scores.checks_of("domain"):
            if set(scores.values(name)) - {0, 1}:  # Partial credit falls with any rewording.
                warnings.pop(name, None)
    checks = {}
    for name, check in CHECKS.items():
        if values := {key: one.values(name) for key, one in models.items() if one.values(name)}:
            checks[name] = CheckResult(
                scores={model: _figure(name, own) for model, own in values.items()},
                items={model: len(own) for model, own in values.items()},
                higher_is_better=check.kind != "style",
                warning=warnings.get(name, ""),
            )
    notes = dict.fromkeys(note for scores in models.values() for note in scores.notes)
    # Always the same item, so that the sample flatters no model.
    shown = SAMPLED if all(SAMPLED in one.answers for one in models.values()) else FIRST_TURN
    sample = {model: scores.answers[shown][0] for model, scores in models.items()}
    recalled = models[examined].answers.get("recall") if examined else None
    mixed = {model: one.mixed_use for model, one in models.items() if one.mixed_use}
    return ConversationTable(
        checks=checks,
        notes=(LEGEND, *notes),
        sample=sample,
        public_sample=recalled[0] if recalled else None,
        mixed_use=compare_mixed_use(mixed, examined) if len(mixed) == len(models) else None,
        dialogues={
            key: one.dialogues[:SHOWN_DIALOGUES] for key, one in models.items() if one.dialogues
        },
    )


def clear_losses(
    model: ConversationScores, base: ConversationScores, specialist: ConversationScores | None
) -> dict[str, str]:
    """Describe each check in which a model is clearly worse than its parent.

    The domain score in a context is held against the specialist's in that context, or without a
    specialist, against the model's own first turn. A voice is held only against the specialist's,
    and other checks against the base model.
    """
    tests = {}
    sentences = {}
    for name in (name for name in model.answers if name != FIRST_TURN):
        if CHECKS[name].kind == "voice" and specialist is None:
            continue
        if CHECKS[name].kind not in ("domain", "voice"):
            expected, source = base.values(name), "for the base model"
        elif specialist is not None:
            expected, source = specialist.values(name), "for the specialist"
        else:
            expected, source = model.values(FIRST_TURN), "in the first turn"
        if not (pairs := list(zip(model.values(name), expected, strict=False))):
            continue
        own, other = zip(*pairs, strict=True)
        tests[name] = SignFlipTest([after - before for after, before in pairs])
        if fmean(own) < (1 - CLEAR_LOSS) * fmean(other):
            sentences[name] = (
                f"The model's {CHECKS[name].subject} is {_figure(name, own):.0%}, against "
                f"{_figure(name, other):.0%} {source}."
            )
    p_values = adjusted_p_values(tests)
    collapsed = model.checks_of("domain") if has_collapsed(model, specialist) else []
    return {
        name: sentence
        for name, sentence in sentences.items()
        if p_values[name] <= ALPHA or name in collapsed
    }


def has_collapsed(model: ConversationScores, specialist: ConversationScores | None) -> bool:
    """Return whether a model loses most of its domain score in all contexts together."""
    pairs: list[tuple[float, float]] = []
    for name in model.checks_of("domain"):
        expected = specialist.values(name) if specialist else model.values(FIRST_TURN)
        pairs += zip(model.values(name), expected, strict=False)
    points = sum(other for _, other in pairs)
    return points >= MIN_POINTS and sum(own for own, _ in pairs) < COLLAPSE * points


def style_warning(check: str, share: float, items: int) -> str:
    """Return a sentence if most answers in a style or voice check fail, or else nothing."""
    failed = {"style": share, "voice": 1 - share}.get(CHECKS[check].kind, 0.0)
    if failed <= MAX_DOMAIN_STYLE:
        return ""
    return f"The model's {CHECKS[check].subject} is {share:.0%}, on {items} items."


def _style_losses(model: ConversationScores, base: ConversationScores) -> dict[str, str]:
    """Catch the losses that no test can show, because the base model fails most items too."""
    return {
        name: style_warning(name, _figure(name, own), len(own))
        for name in base.checks_of("style") + model.checks_of("voice")
        if len(own := model.values(name)) >= MIN_ITEMS
        and (CHECKS[name].kind == "voice" or fmean(own) < fmean(base.values(name)))
    }


def _figure(check: str, values: Sequence[float]) -> float:
    return fmean(1 - value for value in values) if CHECKS[check].kind == "style" else fmean(values)
