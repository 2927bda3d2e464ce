"""A study's statistics: each cell's held-out metrics over seeds and texts, and its cost.

Shape suffixes: S is the number of seeds and I the number of texts.
"""

import math
from collections.abc import Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import pandas as pd
from pydantic import Field

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.json_files import read_as
from megadistill.config import RunConfig, StudyConfig
from megadistill.config.study import cell_name
from megadistill.evaluate.report import stats
from megadistill.evaluate.report.ledger import cost_ledger
from megadistill.evaluate.report.stats import Array
from megadistill.evaluate.tables import Table, mark
from megadistill.launch.rundir import RunDir

START = "before training"
"""Name of the table row for the untrained student, which is shown but not tested."""
CONFIDENCE = 0.95
ROUNDING = 0.01
"""Tolerance in nats for a text's value, to allow for rounding differences between processors."""
Measured = dict[str, Annotated[list[float], Field(min_length=1)]]
"""Schema of a file of per-text held-out values."""
TITLES = {
    "forward_kl": "KL({teacher} ‖ student), {name}",
    "reverse_kl": "KL(student ‖ {teacher}), {name}",
    "nll": "NLL of answers, {name}",
}


@dataclass(frozen=True, kw_only=True)
class Cell:
    """The runs of one combination of factor levels."""

    name: str
    levels: Mapping[str, str]
    runs: Mapping[int, RunDir]
    """Seed -> run, including unfinished runs."""

    @cached_property
    def done(self) -> dict[int, RunDir]:
        """The finished runs, by seed."""
        return {seed: run for seed, run in self.runs.items() if run.read_progress().done}

    @cached_property
    def values(self) -> dict[str, Array]:
        """`NAME/QUANTITY` -> the finished runs' final values, with shape [S, I]."""
        runs = list(self.done.values())
        if not runs:
            return {}
        per_run = [read_values(run, run.exported_step(run.read_progress().step)) for run in runs]
        for run, values in zip(runs, per_run, strict=True):
            _check_texts(run.path, values, runs[0].path, per_run[0])
        return {key: np.stack([values[key] for values in per_run]) for key in per_run[0]}

    @property
    def state(self) -> str:
        """The number of finished runs as text, or an empty string if all have finished."""
        if len(self.done) == len(self.runs):
            return ""
        return f"{len(self.done)} of {len(self.runs)} runs"


def read_cells(root: Path, config: StudyConfig) -> list[Cell]:
    """List the cells of the study in `root`, in order."""
    runs: dict[str, dict[int, RunDir]] = {}
    for name, (levels, seed) in config.runs().items():
        runs.setdefault(cell_name(levels), {})[seed] = RunDir(root / "runs" / name)
    return [
        Cell(name=cell_name(levels), levels=levels, runs=runs[cell_name(levels)])
        for levels in config.cells()
    ]


def read_values(run: RunDir, step: int) -> dict[str, Array]:
    """Read a run's per-text held-out values after `step` steps, keyed by `NAME/QUANTITY`."""
    return read_heldout(run.heldout_file(step), run.heldout_file(0))


def read_heldout(file: Path, start: Path) -> dict[str, Array]:
    """Read one file of held-out values.

    Raises `ValueError` unless the values are finite and cover as many texts as those in `start`.
    """
    measured = read_as(Measured, file)
    initial = read_as(Measured, start)
    if measured is None or initial is None:
        raise ValueError(
            f"{start if measured else file}: found no held-out values. Set evaluate.every above 0 "
            "and configure evaluate.heldout or evaluate.answers."
        )
    values = {name: np.asarray(per_text) for name, per_text in measured.items()}
    for name, values_I in values.items():
        if not np.isfinite(values_I).all():
            raise ValueError(f"{file}: {name}: found NaN or infinite values; train this run again")
    _check_texts(file, measured, start, initial)
    return values


def _check_texts(
    file: Path, actual: Mapping[str, Sized], other: Path, expected: Mapping[str, Sized]
) -> None:
    for name in {**expected, **actual}:
        num_actual = len(actual.get(name, ()))
        num_expected = len(expected.get(name, ()))
        if num_actual != num_expected:
            raise ValueError(
                f"{file}: {name}: found values for {num_actual} texts, expected {num_expected} as "
                f"in {other}"
            )


def title_of(config: RunConfig, quantity: str) -> str:
    """Return the column title for `NAME/QUANTITY`."""
    name, _, kind = quantity.rpartition("/")
    return TITLES[kind].format(name=name, teacher=config.evaluate.teachers.get(name, ""))


def table_of(cells: Sequence[Cell], config: StudyConfig) -> Table:
    """Build the table of cells by held-out metrics, testing each cell against the first.

    At least one run must have finished. Raises `ValueError` if no run measures a `trade` metric.
    """
    measured: dict[str, RunDir] = {}
    for cell in cells:
        for quantity in cell.values:
            measured.setdefault(quantity, next(iter(cell.done.values())))
    for quantity in config.trade:
        if quantity not in measured:
            raise ValueError(f"trade: found {quantity!r}, expected one of {sorted(measured)}")
    rows = []
    start_rows = []
    for quantity, run in measured.items():
        start_I = read_values(run, 0)[quantity]
        tested = paired(cells, quantity)
        title = title_of(run.look_at_config(), quantity)
        column = {"benchmark": quantity, "title": title, "items": len(start_I)}
        for cell in cells:
            rows.append(column | _score(cell.name, cell.values.get(quantity), cell.state))
            if cell.name in tested:
                rows[-1]["p_adjusted"] = stats.paired_bootstrap(
                    tested[cell.name], cells[0].values[quantity], np.ones(len(start_I))
                )
        start_rows.append(column | _score(START, start_I[None], ""))
    return Table(
        frame=pd.concat([mark(rows, CONFIDENCE), mark(start_rows, CONFIDENCE)]),
        systems=[*(cell.name for cell in cells), START],
        confidence=CONFIDENCE,
        remarks=initial_value_warnings(cells),
    )


def initial_value_warnings(cells: Sequence[Cell]) -> list[str]:
    """List warnings about runs whose step-0 values differ from the first run with that student.

    Such runs have different texts, teachers or initial weights, so they are not comparable.
    """
    first: dict[str, RunDir] = {}
    warnings = []
    for run in (run for cell in cells for run in cell.done.values()):
        reference = first.setdefault(run.look_at_config().student.path, run)
        actual = read_values(run, 0)
        expected = read_values(reference, 0)
        if any(
            actual[key].shape != expected[key].shape
            or not np.allclose(actual[key], expected[key], atol=ROUNDING)
            for key in actual.keys() & expected.keys()
        ):
            warnings.append(
                f"{run.path.name} started from different held-out values than "
                f"{reference.path.name}."
            )
    return warnings


def paired(cells: Sequence[Cell], quantity: str) -> dict[str, Array]:
    """Return the [S, I] values of the cells that can be tested against the first cell.

    Both cells must have the metric on the same number of texts. At least one must have several
    seeds, because otherwise the effect of the method cannot be separated from that of the seed.
    """
    first, *others = cells
    candidates = {cell.name: cell.values[quantity] for cell in others if quantity in cell.values}
    if quantity not in first.values:
        return {}
    num_seeds, num_texts = first.values[quantity].shape
    return {
        name: values_SI
        for name, values_SI in candidates.items()
        if values_SI.shape[1] == num_texts and len(values_SI) + num_seeds > 2
    }


def _score(system: str, values_SI: Array | None, state: str) -> dict[str, Any]:
    """Build a table row without a p-value."""
    interval = stats.Interval(value=math.nan, low=math.nan, high=math.nan)
    if values_SI is not None:
        interval = stats.bootstrap(values_SI, confidence=CONFIDENCE)
    return {
        "system": system,
        "block": "heldout",
        "is_share": False,
        "higher_is_better": False,
        "score": interval.value,
        "low": np.maximum(interval.low, 0.0),  # KL and NLL are never negative.
        "high": interval.high,
        "answers": 0 if values_SI is None else values_SI.size,
        "holes": 0,
        "remark": state or ("not measured" if values_SI is None else ""),
        "p_adjusted": math.nan,
    }


def tuned(cells: Sequence[Cell], config: StudyConfig) -> list[Cell]:
    """Select the best level of the `tuned` factor for each combination of the other factors.

    The best level has the smallest sum of the `trade` metrics.
    """
    best: dict[frozenset[tuple[str, str]], tuple[float, Cell]] = {}
    for cell in cells:
        if cell.done:
            others = frozenset(item for item in cell.levels.items() if item[0] != config.tuned)
            cost = sum(float(cell.values[quantity].mean()) for quantity in config.trade)
            if others not in best or cost < best[others][0]:
                best[others] = cost, cell
    return [cell for _, cell in best.values()]


def power(cells: Sequence[Cell], quantities: Sequence[str]) -> pd.DataFrame:
    """Compute each cell's minimum detectable difference from the first cell, at 80% power.

    An entry is None if the cell cannot be tested.
    """
    differences = {
        quantity: {
            name: stats.detectable_difference(values_SI, cells[0].values[quantity])
            for name, values_SI in paired(cells, quantity).items()
        }
        for quantity in quantities
    }
    frame = pd.DataFrame(differences, dtype=object)
    return frame.where(frame.notna(), None)


def costs(cells: Sequence[Cell]) -> pd.DataFrame:
    """Compute the mean cost of a finished run for each cell.

    An entry is NaN if the cell has no finished run, and GPU-hours are NaN for runs without GPUs.
    """
    rows = []
    for cell in cells:
        ledgers = [cost_ledger(run, run.look_at_config()).loc["all"] for run in cell.done.values()]
        mean = pd.DataFrame(ledgers, columns=["steps", "total s", "GPU-hours"]).astype(float).mean()
        clipped = pd.Series(dict(trajectory(cell, "clipped")), dtype=float).mean()
        cost = mean["total s"] / 60, mean["GPU-hours"]
        rows.append((cell.name, len(cell.done), mean["steps"], clipped, *cost))
    columns = [
        "cell",
        "finished runs",
        "steps",
        "clipped fraction",
        "minutes per run",
        "GPU-hours per run",
    ]
    return pd.DataFrame(rows, columns=columns)


def trajectory(cell: Cell, key: str) -> Iterator[tuple[int, float]]:
    """Yield (step, mean over the finished runs) for each step at which a metric was logged."""
    by_step: dict[int, list[float]] = {}
    for run in cell.done.values():
        for row in read_metrics(run.metrics_file):
            if key in row:
                by_step.setdefault(row["step"], []).append(row[key])
    for step, values in sorted(by_step.items()):
        yield step, float(np.mean(values))
