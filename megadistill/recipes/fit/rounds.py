"""One round of a fit: add the rows that the last round's model gets wrong, and solve the model."""

import filecmp
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.models.convert.merging import weighted_mean, write_merged
from megadistill.models.convert.model_card import Origin
from megadistill.models.convert.model_set import ModelSet
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.fit.mistakes import with_wrong_rows
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import num_distinct_tokens
from megadistill.recipes.fit.solver import drop_saved_blocks, solve_model
from megadistill.recipes.fit.summary import (
    SUMMARY_FILE,
    Fallback,
    FitSummary,
    TeacherSummary,
    fallback_sentences,
    read_summary,
)

log = logging.getLogger(__name__)

METHOD = (
    "A closed-form fit: each linear layer was solved by least squares to compute what the "
    "specialist does on domain prompts and what the base model does on general ones."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundRows:
    """The rows of a round, from which the next one starts."""

    calibration: Calibration
    teachers: tuple[TeacherSummary, ...]

    @staticmethod
    def file(work: Path) -> Path:
        return work / "rows.json"


def calibration_of(work: Path) -> Calibration:
    """Return the rows of the finished round that used the directory `work`."""
    rows = read_as(RoundRows, RoundRows.file(work))
    assert rows is not None
    return rows.calibration


@dataclass(frozen=True, slots=True)
class RoundStart:
    """The rows from which a round starts, and the result of the previous round."""

    calibration: Calibration
    """The rows so far, all with their answers."""
    previous: Path | None = None
    """The model whose mistakes are added to the rows first, if there is one."""
    previous_fallbacks: Mapping[Fallback, int] = field(default_factory=dict)

    @classmethod
    def after(cls, work: Path, model: Path | None) -> Self:
        """Start from the rows of the finished round in `work`, and any mistakes of its `model`."""
        return cls(calibration_of(work), model, read_summary(work).fallbacks)


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """A round of a fit, which all ranks run together. Running it again resumes it."""

    start: RoundStart
    general_weight: float
    target: Path
    work: Path
    """A directory of this round's own, in which it leaves its rows and its summary."""

    def run(self, ranks: Ranks) -> None:
        """Write the model and the summary, unless that has been done."""
        if not ranks.exists(self.work / SUMMARY_FILE):
            self._solve(ranks)
        if ranks.is_first:
            drop_saved_blocks(self.work)
        ranks.of_first(0)

    def _solve(self, ranks: Ranks) -> None:
        rows = self._rows(ranks)
        teachers = rows.calibration.weighted(self.general_weight)
        names = [f"specialist {n}" for n in range(1, len(teachers))]
        roles = [*(names if len(names) > 1 else ["specialist"]), "base"]
        table = [(r, one.rows, one.tokens) for r, one in zip(roles, rows.teachers, strict=True)]
        origin = Origin(
            name=self.target.name,
            method=f"{METHOD} The general weight was {self.general_weight:g}.",
            bases={role: one.path for role, one in zip(roles, teachers, strict=True)},
            relation="merge",
            tables={"Calibration": [("Model", "Rows", "Tokens"), *table]},
        )
        model = self.target
        fallbacks = self.start.previous_fallbacks
        if self.start.previous is None or any(one.wrong for one in rows.teachers):
            fallbacks = solve_model(teachers, model, origin, ranks, self.work)
        elif ranks.is_first:
            log.info("No row is added, so the model of the last round is kept.")
            _copy_model(self.start.previous, model, origin, fallbacks)
        if ranks.is_first:
            summary = FitSummary(model=model, teachers=rows.teachers, fallbacks=dict(fallbacks))
            text = TypeAdapter(FitSummary).dump_json(summary).decode()
            write_atomic(self.work / SUMMARY_FILE, text)

    def _rows(self, ranks: Ranks) -> RoundRows:
        file = RoundRows.file(self.work)
        if ranks.exists(file):
            stored = read_as(RoundRows, file)
            assert stored is not None
            return stored
        teachers = []
        summaries = []
        for teacher in self.start.calibration.teachers:
            checked = wrong = 0
            if self.start.previous is not None:
                teacher, checked, wrong = with_wrong_rows(
                    teacher, self.start.previous, self.start.calibration, ranks
                )
            if checked and ranks.is_first:
                log.info(
                    "%s: the last fit differs on %d of %d new rows.", teacher.path, wrong, checked
                )
            teachers.append(teacher)
            summaries.append(
                TeacherSummary(
                    path=teacher.path,
                    rows=len(teacher.rows),
                    tokens=num_distinct_tokens(teacher.rows),
                    checked=checked,
                    wrong=wrong,
                )
            )
        calibration = replace(self.start.calibration, teachers=tuple(teachers))
        rows = RoundRows(calibration=calibration, teachers=tuple(summaries))
        if ranks.is_first:
            self.work.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomic(file, TypeAdapter(RoundRows).dump_json(rows).decode())
        return rows


def _copy_model(
    model: Path, target: Path, origin: Origin, fallbacks: Mapping[Fallback, int]
) -> None:
    """Write a model again with another card, unless a fit that was killed has done so."""
    names = [file.name for file in model.glob("*.safetensors")]
    equal, _, _ = filecmp.cmpfiles(model, target, names, shallow=False)
    if equal != names:
        notes = {"Fallbacks": fallback_sentences(fallbacks)} if fallbacks else {}
        write_merged(ModelSet([model]), target, replace(origin, notes=notes), weighted_mean([1.0]))
