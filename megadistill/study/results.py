"""The numbers of a study: every cell's held-out quantities over seeds and texts, and what its runs cost.

Shape legend: S seeds, I texts.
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

from megadistill.config import RunConfig, StudyConfig
from megadistill.config.study import cell_name
from megadistill.evaluate.tables import Table, mark
from megadistill.metrics import read_metrics
from megadistill.report import stats
from megadistill.report.ledger import cost_ledger
from megadistill.report.stats import Array
from megadistill.rundir import RunDir
from megadistill.support.json_files import read_as

START = "before training"
"""Names the student as all runs begin; it is in the table, and no test."""
CONFIDENCE = 0.95
ROUNDING = 0.01
"""Nats by which a text's value differs at most where processors round differently."""
Measured = dict[str, Annotated[list[float], Field(min_length=1)]]
"""A file of held-out values."""
TITLES = {
    "forward_kl": "KL({teacher} ‖ student), {name}",
    "reverse_kl": "KL(student ‖ {teacher}), {name}",
    "nll": "NLL of answers, {name}",
}


@dataclass(frozen=True, kw_only=True)
class Cell:
    """The runs of one combination of levels."""

    name: str
    levels: Mapping[str, str]
    runs: Mapping[int, RunDir]
    """By seed, finished or not."""

    @cached_property
    def done(self) -> dict[int, RunDir]:
        """The finished ones."""
        return {seed: run for seed, run in self.runs.items() if run.read_progress().done}

    @cached_property
    def values(self) -> dict[str, Array]:
        """`NAME/QUANTITY` -> `[S, I]` after the last step of the finished runs."""
        runs = list(self.done.values())
        found = [read_values(run, run.read_progress().step) for run in runs]
        for run, own in zip(runs, found, strict=True):
            _check_texts(run.path, own, runs[0].path, found[0])
        return {key: np.stack([one[key] for one in found]) for key in (found or [{}])[0]}

    @property
    def state(self) -> str:
        """How many of its runs are finished, where that is not all."""
        done, every = len(self.done), len(self.runs)
        return "" if done == every else f"{done} of {every} runs"


def read_cells(root: Path, config: StudyConfig) -> list[Cell]:
    """The cells of the study in the directory `root`, in order."""
    runs: dict[str, dict[int, RunDir]] = {}
    for name, (levels, seed) in config.runs().items():
        runs.setdefault(cell_name(levels), {})[seed] = RunDir(root / "runs" / name)
    return [Cell(name=(n := cell_name(c)), levels=c, runs=runs[n]) for c in config.cells()]


def read_values(run: RunDir, step: int) -> dict[str, Array]:
    """`NAME/QUANTITY` -> what a run measured after `step` steps on each held-out text."""
    return read_heldout(run.heldout_file(step), run.heldout_file(0))


def read_heldout(file: Path, start: Path) -> dict[str, Array]:
    """The values of one file. Raises `ValueError` unless they are numbers, of the texts that `start` has."""
    found, first = (read_as(Measured, one) for one in (file, start))
    if found is None or first is None:
        raise ValueError(
            f"{start if found else file}: found no held-out values, expected evaluate.every above 0 and "
            "something in evaluate.heldout or evaluate.answers"
        )
    values = {name: np.asarray(each) for name, each in found.items()}
    if wrong := [name for name, each in values.items() if not np.isfinite(each).all()]:
        raise ValueError(f"{file}: {wrong[0]}: found values that are no numbers; run it again")
    _check_texts(file, found, start, first)
    return values


def _check_texts(
    file: Path, found: Mapping[str, Sized], other: Path, expected: Mapping[str, Sized]
) -> None:
    for name in {**expected, **found}:
        own, known = (len(values.get(name, ())) for values in (found, expected))
        if own != known:
            raise ValueError(
                f"{file}: {name}: found values of {own} texts, expected {known} as in {other}"
            )


def title_of(config: RunConfig, quantity: str) -> str:
    """What `NAME/QUANTITY` is, for people."""
    name, _, kind = quantity.rpartition("/")
    heldout = config.evaluate.heldout.get(name)
    return TITLES[kind].format(name=name, teacher=heldout.teacher if heldout else "")


def table_of(cells: Sequence[Cell], config: StudyConfig) -> Table:
    """Cells, of which some are finished, by quantities; each but the first is tested against it.

    Raises `ValueError` where the runs do not measure what is traded.
    """
    measured: dict[str, RunDir] = {}
    for cell in cells:
        for quantity in cell.values:
            measured.setdefault(quantity, next(iter(cell.done.values())))
    for quantity in config.trade:
        if quantity not in measured:
            raise ValueError(f"trade: found {quantity!r}, expected one of {sorted(measured)}")
    rows, begun = [], []
    for quantity, run in measured.items():
        start_I, tested = read_values(run, 0)[quantity], paired(cells, quantity)
        title = title_of(run.look_at_config(), quantity)
        about = {"benchmark": quantity, "title": title, "items": len(start_I)}
        for cell in cells:
            rows.append(about | _score(cell.name, cell.values.get(quantity), cell.state))
            if cell.name in tested:
                rows[-1]["p_adjusted"] = stats.paired_bootstrap(
                    tested[cell.name], cells[0].values[quantity], np.ones(len(start_I))
                )
        begun.append(about | _score(START, start_I[None], ""))
    return Table(
        frame=pd.concat([mark(rows, CONFIDENCE), mark(begun, CONFIDENCE)]),
        systems=[*(cell.name for cell in cells), START],
        confidence=CONFIDENCE,
        remarks=other_beginnings(cells),
    )


def other_beginnings(cells: Sequence[Cell]) -> list[str]:
    """What is to be said of runs that began elsewhere than the first with the same student.

    Their texts, their teachers or the student itself are others, so that they do not compare.
    """
    first: dict[str, RunDir] = {}
    found = []
    for run in (run for cell in cells for run in cell.done.values()):
        known = first.setdefault(run.look_at_config().student.path, run)
        own, expected = read_values(run, 0), read_values(known, 0)
        if any(
            own[key].shape != expected[key].shape
            or not np.allclose(own[key], expected[key], atol=ROUNDING)
            for key in own.keys() & expected.keys()
        ):
            found.append(f"{run.path.name} began with other values than {known.path.name}.")
    return found


def paired(cells: Sequence[Cell], quantity: str) -> dict[str, Array]:
    """Cell -> `[S, I]` of those that can be tested against the first: both have it, on as many texts.

    Of one run each no test can tell a method from its seed.
    """
    first, *others = cells
    found = {cell.name: cell.values[quantity] for cell in others if quantity in cell.values}
    if quantity not in first.values:
        return {}
    num_seeds, num_texts = first.values[quantity].shape
    return {
        name: values_SI
        for name, values_SI in found.items()
        if values_SI.shape[1] == num_texts and len(values_SI) + num_seeds > 2
    }


def _score(system: str, values_SI: Array | None, state: str) -> dict[str, Any]:
    """A row of a table's frame (any: its columns) without a test."""
    interval = stats.Interval(value=math.nan, low=math.nan, high=math.nan)
    if values_SI is not None:
        interval = stats.bootstrap(values_SI, confidence=CONFIDENCE)
    return {
        "system": system,
        "block": "heldout",
        "is_share": False,
        "higher_is_better": False,
        "score": interval.value,
        "low": np.maximum(interval.low, 0.0),  # as no KL and no NLL is
        "high": interval.high,
        "answers": 0 if values_SI is None else values_SI.size,
        "holes": 0,
        "remark": state or ("not measured" if values_SI is None else ""),
        "p_adjusted": math.nan,
    }


def tuned(cells: Sequence[Cell], config: StudyConfig) -> list[Cell]:
    """Of the cells that differ in the tuned factor alone the one with the smallest traded quantities."""
    best: dict[frozenset[tuple[str, str]], tuple[float, Cell]] = {}
    for cell in cells:
        if cell.done:
            others = frozenset(one for one in cell.levels.items() if one[0] != config.tuned)
            cost = sum(float(cell.values[quantity].mean()) for quantity in config.trade)
            if others not in best or cost < best[others][0]:
                best[others] = cost, cell
    return [cell for _, cell in best.values()]


def power(cells: Sequence[Cell], quantities: Sequence[str]) -> pd.DataFrame:
    """The difference to the first cell that the test would find in four of five studies; None without a test."""
    found = {
        quantity: {
            name: stats.detectable_difference(values_SI, cells[0].values[quantity])
            for name, values_SI in paired(cells, quantity).items()
        }
        for quantity in quantities
    }
    frame = pd.DataFrame(found, dtype=object)
    return frame.where(frame.notna(), None)


def costs(cells: Sequence[Cell]) -> pd.DataFrame:
    """What a finished run of each cell cost on average; NaN where there is none, or no GPU."""
    rows = []
    for cell in cells:
        ledgers = [cost_ledger(run, run.look_at_config()).loc["all"] for run in cell.done.values()]
        mean = pd.DataFrame(ledgers, columns=["steps", "total s", "GPU-hours"]).astype(float).mean()
        clipped = pd.Series(dict(trajectory(cell, "clipped")), dtype=float).mean()
        spent = mean["total s"] / 60, mean["GPU-hours"]
        rows.append((cell.name, len(cell.done), mean["steps"], clipped, *spent))
    heads = [
        "cell",
        "finished runs",
        "steps",
        "clipped fraction",
        "minutes a run",
        "GPU-hours a run",
    ]
    return pd.DataFrame(rows, columns=heads)


def trajectory(cell: Cell, key: str) -> Iterator[tuple[int, float]]:
    """(step, mean over the finished runs) of a metric wherever it was logged."""
    by_step: dict[int, list[float]] = {}
    for run in cell.done.values():
        for row in read_metrics(run.metrics_file):
            if key in row:
                by_step.setdefault(row["step"], []).append(row[key])
    for step, values in sorted(by_step.items()):
        yield step, float(np.mean(values))
