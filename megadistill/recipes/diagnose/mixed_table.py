"""Compares several models' mixed use with the reference, as a table."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Self

from megadistill.recipes.checks.mixed_use import TASKS
from megadistill.recipes.checks.mixed_use.results import MIN_REFERENCE, MixedAnswer, MixedScores
from megadistill.recipes.diagnose.significance import paired_interval

REFERENCE = "reference"
OVERALL = "all"
TITLES = TASKS | {OVERALL: "All applicable tasks"}
LEGEND = (
    "Each task shows the percentages of answers that are right, that do the task, and both. The "
    "reference is the base model with the answer in its prompt. The tasks are model-written."
)
WEAK_REFERENCE = f"the reference passes fewer than {MIN_REFERENCE:.0%} of the items"


@dataclass(frozen=True, slots=True, kw_only=True)
class Shares:
    """The fractions of a model's answers that are right, that do the task, and both."""

    right: float
    task: float
    both: float

    @classmethod
    def of(cls, answers: Sequence[MixedAnswer], items: int) -> Self:
        """Count the answers. An item that a model could not be asked fails."""
        return cls(
            right=sum(one.is_right for one in answers) / items,
            task=sum(one.does_task for one in answers) / items,
            both=sum(one.passes for one in answers) / items,
        )

    def __str__(self) -> str:
        return "/".join(f"{100 * share:.0f}" for share in (self.right, self.task, self.both))


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskResult:
    """The figures of one task, for each model and for "reference"."""

    items: int
    scores: dict[str, Shares]
    not_applicable: str = ""
    """Why the task does not count, as a clause."""

    def cell(self, model: str) -> str:
        is_shown = model in self.scores and (model == REFERENCE or not self.not_applicable)
        return str(self.scores[model]) if is_shown else "n/a"


@dataclass(frozen=True, slots=True, kw_only=True)
class MixedTable:
    """The mixed use of several models."""

    models: tuple[str, ...]
    tasks: dict[str, TaskResult]
    """The results by task, and under "all" those of the applicable tasks, if there are any."""
    thinks: dict[str, dict[str, float]]
    """The mode "on" or "off" -> model -> its share of plain domain prompts with a thought."""
    plain_prompts: int
    notes: tuple[str, ...]
    samples: dict[str, dict[str, MixedAnswer]]
    """Each model's answer to the first item of each task, which quotes a domain row."""

    def rows(self, titles: Mapping[str, str]) -> list[list[str]]:
        """Return the header and the rows, or nothing if nothing could be asked."""
        columns = (*self.models, REFERENCE)
        rows = [
            [TITLES[task], str(result.items), *map(result.cell, columns)]
            for task, result in self.tasks.items()
            if self.samples
        ]
        for mode, shares in self.thinks.items():
            cells = [f"{100 * shares[one]:.0f}" if one in shares else "-" for one in columns]
            rows.append([f"Thinks with thinking {mode}", str(self.plain_prompts), *cells])
        heads = ["Mixed use (right/task/both)", "Items", *map(titles.__getitem__, self.models)]
        return [[*heads, "Reference"], *rows] if rows else []

    def lines(self, titles: Mapping[str, str]) -> list[str]:
        """Format the table for a terminal, given the title of each model."""
        rows = self.rows(titles)
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return [
            "  ".join([title.ljust(widths[0]), *map(str.rjust, cells, widths[1:], strict=True)])
            for title, *cells in rows
        ]


def compare_mixed_use(models: Mapping[str, MixedScores], examined: str | None) -> MixedTable:
    """Tabulate `models`, of which the one called "base" has the reference."""
    base = models["base"]
    columns = {name: one.answers for name, one in models.items()} | {REFERENCE: base.hinted}

    def result(names: Sequence[str], reason: str = "") -> TaskResult:
        items = sum(len(base.hinted.get(task, ())) for task in names)
        scores = {
            model: Shares.of([one for task in names for one in answers.get(task, ())], items)
            for model, answers in columns.items()
            if items
        }
        return TaskResult(items=items, scores=scores, not_applicable=reason)

    reasons = {t: base.obstacles.get(t, WEAK_REFERENCE) for t in TASKS if t not in base.applicable}
    tasks = {task: result([task], reasons.get(task, "")) for task in TASKS}
    notes = [LEGEND] if base.hinted else []
    if base.applicable:
        tasks[OVERALL] = result(base.applicable)
        notes += [_gap(models[examined], base)] if examined else []
    notes += _obstacle_notes(reasons, models)
    notes += dict.fromkeys(note for one in models.values() for note in one.notes)
    thinks: dict[str, dict[str, float]] = {}
    for model, scores in models.items():
        for mode, flags in scores.thinks.items():
            thinks.setdefault(mode, {})[model] = fmean(flags)
    return MixedTable(
        models=tuple(models),
        tasks=tasks,
        thinks=thinks,
        plain_prompts=max(len(one.thinks.get("on", ())) for one in models.values()),
        notes=tuple(notes),
        samples={
            task: {model: answers[task][0] for model, answers in columns.items() if task in answers}
            for task in base.hinted
        },
    )


def _gap(model: MixedScores, base: MixedScores) -> str:
    passed = {one.item for answers in model.answers.values() for one in answers if one.passes}
    hinted = [one for task in base.applicable for one in base.hinted[task]]
    changes = [(one.item in passed) - one.passes for one in hinted]
    low, high = paired_interval(changes)
    return (
        f"The model differs from the reference by {100 * fmean(changes):+z.0f} points in mixed "
        f"use (95% interval: {100 * low:+z.0f} to {100 * high:+z.0f})."
    )


def _obstacle_notes(reasons: Mapping[str, str], models: Mapping[str, MixedScores]) -> Iterator[str]:
    for reason in dict.fromkeys(reasons.values()):
        titles = [TASKS[task].lower() for task in reasons if reasons[task] == reason]
        where = "" if len(titles) == len(TASKS) else f" {' or '.join(titles)}"
        yield f"Mixed use{where} is not applicable, because {reason}."
    for model, scores in models.items():
        for task, reason in scores.obstacles.items():
            if task not in reasons:
                yield f"Mixed use {TASKS[task].lower()} scores 0 for `{model}`, because {reason}."
