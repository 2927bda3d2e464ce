"""The result of `recover` or `specialize`, which is also stored as `results.json`."""

import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import ConfigDict, Field, TypeAdapter, with_config

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import single_line, terminal_text
from megadistill.common.utils.json_files import as_kind, read_json
from megadistill.evaluate.abilities import PROVENANCE
from megadistill.migrations.settings.stored_results import current_results
from megadistill.recipes.diagnose import table
from megadistill.recipes.diagnose.conversation_table import ConversationTable
from megadistill.recipes.diagnose.results import AbilityResult, Diagnosis
from megadistill.recipes.fit.adapter_checks import ADAPTER_DIR
from megadistill.recipes.pipeline.scores.findings import Candidate, Choice
from megadistill.recipes.pipeline.scores.measurement import Answer

RESULTS_FILE = "results.json"
REPORT_FILE = "report.html"
MODEL_DIR = "model"
MANIFEST = ".megadistill.json"
"""The fingerprint of each file that was written to a model's directory, by its name."""
WIDTH = 100
"""Number of columns of the summary's sentences."""
ABILITY_HEADS = ("Ability", "Base", "Specialist", "Returned", "Regained", "Before", "After")

Unit = Literal["fraction", "nats", "ratio", "fraction_difference", "nats_difference"]
_FORMATS: Mapping[Unit, tuple[int, str, str]] = {
    "fraction": (100, "z.1f", "%"),
    "nats": (1, "z.3f", ""),
    "ratio": (100, "z.1f", "%"),
    "fraction_difference": (100, "+z.1f", " points"),
    "nats_difference": (1, "+z.3f", " nats"),
}
"""Unit -> the factor, format and suffix with which it is shown."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """An estimate with its 95% confidence interval. Fractions and ratios are not in percent."""

    value: float | None = None
    """None if there is no meaningful estimate, in which case `note` says why."""
    low: float | None = None
    high: float | None = None
    unit: Unit
    count: int
    """The number of items that it was measured on."""
    note: str = ""

    @property
    def value_text(self) -> str:
        factor, pattern, suffix = _FORMATS[self.unit]
        return "n/a" if self.value is None else f"{factor * self.value:{pattern}}{suffix}"

    @property
    def interval_text(self) -> str:
        if self.low is None or self.high is None:
            return ""
        factor, pattern, _ = _FORMATS[self.unit]
        return f"[{factor * self.low:{pattern}}, {factor * self.high:{pattern}}]"

    def __str__(self) -> str:
        return f"{self.value_text} {self.interval_text}".strip()


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """A column of the table of results."""

    title: str
    figures: Mapping[str, Figure]
    """The figure of each model, by its key in `Outcome.models`."""
    scope: str
    """The items measured, such as "100 of 541 prompts"."""
    meaning: str
    higher_is_better: bool = True

    @property
    def is_measured(self) -> bool:
        """Whether any model was measured."""
        return any(figure.count for figure in self.figures.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class Headline:
    """A paired comparison of models on one metric."""

    title: str
    figure: Figure


@dataclass(frozen=True, slots=True, kw_only=True)
class Example:
    """The answers of all tested models to one prompt."""

    kind: Literal["general", "domain"]
    prompt: str
    reference: str | None
    answers: Mapping[str, Answer]


@dataclass(frozen=True, slots=True, kw_only=True)
class AbilityOutcome:
    """One ability before and after a recovery. A score is None if the model was not asked."""

    title: str
    base: float | None
    specialist: float | None
    returned: float | None
    regained: Figure
    """(returned - specialist) / (base - specialist), if the specialist shows a loss."""
    has_prompts: bool
    """Whether prompts for it were trained on."""
    before: AbilityResult
    """The specialist, compared with the base model."""
    after: AbilityResult | None
    """The returned model, compared with the base model."""
    against_specialist: AbilityResult | None
    """The returned model, compared with the specialist."""

    @property
    def is_still_lost(self) -> bool:
        return self.after is not None and self.after.verdict == "lost"

    @property
    def cells(self) -> list[str]:
        """Its row of the table, in the order of `ABILITY_HEADS`."""
        return [
            self.title,
            *map(table.score_text, (self.base, self.specialist, self.returned)),
            "-" if self.regained.value is None else str(self.regained),
            *(table.VERDICTS[one.verdict] if one else "-" for one in (self.before, self.after)),
        ]


@with_config(ConfigDict(ser_json_inf_nan="strings"))  # A run that diverged has no finite KL.
@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The model that `recover` or `specialize` returned, and its results on the test rows."""

    command: Literal["recover", "specialize"]
    verdict: str
    """Whether the model meets its limits. If its refusals stay lost, the first sentence says so."""
    passed: bool
    """False if the model clearly misses a limit. The command's exit code is then 1."""
    model_dir: Path | None
    """The trained model in Hugging Face format. None if the stored result has no model."""
    report: Path
    """The page of results."""
    models: Mapping[str, str]
    """The label of each tested model, by a key such as `base`, `specialist` or `recovered`."""
    returned: str | None
    """The key of the returned model."""
    featured: str
    """The key of the model that the headlines describe."""
    metrics: Mapping[str, Metric]
    """`domain`, `general_kl`, `ended`, `general_full`, and each benchmark by its name.

    If the test repeats trained questions, `domain` has the title "Recall of trained questions".
    `refusal` and `over_refusal` are the shares of harmful and harmless requests that are refused.
    `recover` adds `text_agreement` if it does not trust the domain metric. `ifeval` is absent
    if that setting is 0, and `general_kl` if two models do not fit on one device.
    """
    headlines: Mapping[str, Headline]
    """`general_kl_regained`, `ifeval_regained`, `gain_kept` and `domain_kept` for `recover`.

    An adapter adds `adapter_domain_kept` and `adapter_general_kl_kept`.

    For `specialize --method fit`, they are the fit minus SFT (`fit_domain_difference`, ...). A
    headline is absent unless its models were measured.
    """
    abilities: Mapping[str, AbilityOutcome] = field(default_factory=dict)
    """The results of `recover` on each probed ability, by a name such as `tool_calls`."""
    conversations: ConversationTable | None = None
    """The conversation checks and mixed use, or None if no model was checked."""
    warnings: tuple[str, ...] = ()
    """Limits that the model may miss, failed checks, and lost abilities."""
    caveats: tuple[str, ...] = ()
    choices: tuple[Choice, ...] = ()
    candidates: tuple[Candidate, ...] = ()
    """The tested models."""
    candidate_split: Literal["validation", "test"] = "test"
    min_domain_score: float | None = None
    examples: tuple[Example, ...] = ()
    minutes: float = 0.0
    split: Literal["validation", "test"] = "test"
    """The split on which the figures were measured."""
    failures: tuple[str, ...] = ()
    """The errors of the stages that failed without stopping the recipe, such as a benchmark."""
    adapter_dir: Annotated[Path | None, Field(exclude_if=lambda path: path is None)] = None
    """The PEFT adapter that imitates the returned model. Its key in `models` is `adapter`."""

    @property
    def is_complete(self) -> bool:
        """Whether a rerun of the command has nothing to retry or to test."""
        return self.split == "test" and not self.failures

    @property
    def missing_dirs(self) -> list[Path]:
        """Those of `model_dir` and `adapter_dir` whose weights or settings are gone."""
        return [path for path in (self.model_dir, self.adapter_dir) if path and not _is_whole(path)]

    @classmethod
    def read(cls, output: str | Path) -> Outcome:
        """Read the outcome in a pipeline's output directory. Raises `ValueError` if it has none."""
        root = Path(output).absolute()
        results = read_json(root / RESULTS_FILE)
        if results is None:
            raise ValueError(
                f"{root}: found no {RESULTS_FILE}. Rerun `megadistill recover` or `megadistill "
                "specialize` to finish the work."
            )
        outcome = as_kind(cls, current_results(results), root / RESULTS_FILE)
        model_dir = outcome.model_dir
        if model_dir and model_dir.is_relative_to(outcome.report.parent):  # It may have been moved.
            model_dir = root / model_dir.relative_to(outcome.report.parent)
        return replace(
            outcome,
            model_dir=model_dir,
            adapter_dir=outcome.adapter_dir and root / ADAPTER_DIR,
            report=root / REPORT_FILE,
        )

    def write(self, output: Path) -> None:
        """Write `results.json`, which marks the pipeline as finished."""
        results = json.loads(TypeAdapter(Outcome).dump_json(self))
        write_atomic(output / RESULTS_FILE, json.dumps(results, indent=1, ensure_ascii=False))

    @property
    def summary(self) -> str:
        """The verdict, its warnings, one table and the paths, as plain text for a terminal."""
        sections = [self._verdict_lines(), self._table_lines(), self._path_lines()]
        return terminal_text("\n\n".join("\n".join(lines) for lines in sections))

    @property
    def ability_table(self) -> list[Sequence[str]]:
        """The header and the rows of the table of abilities, or nothing if none were probed."""
        rows = [one.cells for one in self.abilities.values()]
        return [ABILITY_HEADS, *rows] if rows else []

    @property
    def ability_notes(self) -> list[str]:
        """The sentences that explain that table."""
        if not self.abilities:
            return []
        before = Diagnosis(abilities={name: one.before for name, one in self.abilities.items()})
        after = Diagnosis(
            abilities={name: one.after for name, one in self.abilities.items() if one.after}
        )
        items = max(one.items for one in before.abilities.values())
        legend = (
            f"Scores are percentages of {items} items. Before and After compare the specialist and "
            "the returned model with the base model. Regained is the share of the specialist's "
            f"loss that is back. {PROVENANCE}"
        )
        notes = [legend, *table.notes(before), *table.notes(after), table.caveat(after)]
        return list(dict.fromkeys(filter(None, notes)))

    def _verdict_lines(self) -> Iterator[str]:
        yield _wrapped(self.verdict)
        if not self.is_complete:
            cause = "A stage failed" if self.failures else "There was no time for the test"
            yield f"{cause}. Run the same command again to finish the work."
        for warning in self.warnings:
            yield _wrapped(f"Warning: {warning}", indent="  ")

    def _table_lines(self) -> list[str]:
        keys = list(self.models)
        heads = [f"{key} (returned)" if key == self.returned else key for key in keys]
        rows = [[f"{self.split.capitalize()} [95% interval]", *heads]]
        for metric in self.metrics.values():
            if metric.is_measured:
                cells = (str(metric.figures.get(key, "n/a")) for key in keys)
                rows.append([single_line(metric.title), *cells])
        return aligned(rows)

    def _path_lines(self) -> Iterator[str]:
        yield f"Model:  {self.model_dir or 'none'}{'' if self.passed else ' (failed)'}"
        if self.adapter_dir is not None:
            yield f"Adapter: {self.adapter_dir}"
        yield f"Report: {self.report}"
        for path in self.missing_dirs:
            yield f"Warning: {path} is missing or incomplete."


def _is_whole(model: Path) -> bool:
    written = read_json(model / MANIFEST) or {}
    needed = (model / name for name in written if name.endswith((".safetensors", ".json")))
    return any(model.glob("*.safetensors")) and all(map(Path.is_file, needed))


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Lay out the cells of a table as lines of text."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows]


def _wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
