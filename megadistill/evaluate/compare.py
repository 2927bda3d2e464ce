"""The papers' table from results: systems against benchmarks, with intervals and significance.

Each system but the first (the baseline) is tested against it on the same items; Holm's procedure
holds the error over the whole table.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.evaluate import results
from megadistill.evaluate.benchmarks import get_benchmark
from megadistill.evaluate.protocol import Benchmark
from megadistill.evaluate.results import Rules
from megadistill.evaluate.tables import RENDERERS, Table, draw, mark
from megadistill.refine.blocks import read_rows_of
from megadistill.report import stats
from megadistill.support.atomic import write_atomic
from megadistill.support.json_files import read_json

NO_INTERVAL = stats.Interval(value=math.nan, low=math.nan, high=math.nan)
"""Stands in a frame where there is no score."""
ASKED = {"draw": "sampling settings", "judges": "judges"}
"""Of a summary, what systems should have in common."""
SUMMARISED = {"benchmark", "title", "items", "whole_set"}
"""What a summary says of each benchmark, besides its scores."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """What systems have found on one benchmark."""

    name: str
    summaries: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    """System -> what its summary says."""
    files: dict[str, list[Path]] = field(default_factory=dict)
    """System -> the scored transcripts of each of its seeds."""

    @property
    def summary(self) -> Mapping[str, Any]:
        """Of the first system that has one."""
        return next(iter(self.summaries.values()))

    @property
    def benchmark(self) -> Benchmark:
        return get_benchmark(self.summary["benchmark"])


def read_columns(systems: Mapping[str, Sequence[Path]]) -> list[Column]:
    """Raises `ValueError` for a directory without results, or seeds with different benchmarks."""
    columns: dict[str, Column] = {}
    for system, directories in systems.items():
        summaries = [_read_summary(directory) for directory in directories]
        if any(summary.keys() != summaries[0].keys() for summary in summaries):
            raise ValueError(f"{system}: its seeds have results on different benchmarks")
        for name, summary in summaries[0].items():
            column = columns.setdefault(name, Column(name=name))
            column.summaries[system] = summary
            column.files[system] = [directory / f"{name}.parquet" for directory in directories]
    if not columns:
        raise ValueError(f"{', '.join(systems)}: found no results, expected some of a benchmark")
    return list(columns.values())


def _read_summary(directory: Path) -> dict[str, Any]:
    """Benchmark -> what is known of it besides its rows (any: JSON). Raises `ValueError`."""
    file = directory / results.SUMMARY
    summary = read_json(file)
    if summary is None:
        raise ValueError(f"{directory}: no {results.SUMMARY}, expected RUN/results/SYSTEM")
    for name, about in summary.items():
        if not isinstance(about, dict) or not about.keys() >= SUMMARISED:
            expected = ", ".join(sorted(SUMMARISED))
            raise ValueError(f"{file}: damaged, {name}: expected {expected}")
        if not (rows := directory / f"{name}.parquet").is_file():
            raise ValueError(f"{rows}: no such file, expected the scored answers of {file}")
    return summary


def parse_systems(words: Sequence[str]) -> dict[str, list[Path]]:
    """`DIR` or `NAME=DIR,DIR,...` of each word; the directories of one system are its seeds.

    Paths may have `=` and commas of their own, as those of sweeps have.
    """
    systems: dict[str, list[Path]] = {}
    for word in words:
        name, places = _name_and_places(word)
        split = [places] if Path(places).is_dir() else places.split(",")
        name = name or Path(split[0]).absolute().name
        if name in systems:
            raise ValueError(f"--compare: two systems are called {name!r}; give NAME=DIR")
        systems[name] = [Path(place) for place in split]
    return systems


def _name_and_places(word: str) -> tuple[str, str]:
    """By the first `=` that a directory follows, else by the last."""
    parts = word.split("=")
    cuts = [("=".join(parts[:at]), "=".join(parts[at:])) for at in range(len(parts))]
    there = (c for c in cuts if Path(c[1]).is_dir() or Path(c[1].split(",")[0]).is_dir())
    return next(there, cuts[-1])


def make_table(systems: Mapping[str, Sequence[Path]], rules: Rules) -> Table:
    """The table of these systems, the first of which is the baseline."""
    first = next(iter(systems))
    found: list[dict[str, Any]] = []
    remarks: list[str] = []
    for column in read_columns(systems):
        rows = list(_rows(column, first, rules))
        scored = [row["system"] for row in rows if not math.isnan(row["score"])]
        found += rows
        remarks += [*_remark(column, scored, rules.confidence), *_unlike(column)]
    return Table(
        frame=mark(found, rules.confidence),
        systems=list(systems),
        confidence=rules.confidence,
        remarks=remarks,
    )


def _rows(
    column: Column, first: str, rules: Rules
) -> Iterator[dict[str, Any]]:  # of the table's frame
    """A benchmark's score of each system that has one, and the p-value of its difference."""
    summary, benchmark = column.summary, column.benchmark
    baseline = None
    for system, files in column.files.items():
        scores = [results.load_scores(file, benchmark.groups) for file in files]
        estimated = results.estimate(scores, rules, is_share=benchmark.is_share)
        p_value = math.nan
        if baseline is not None and estimated.interval is not None:
            p_value = _p_value(column.name, scores, baseline)
        if system == first and estimated.interval is not None:
            baseline = scores
        interval = estimated.interval or NO_INTERVAL
        yield {
            "system": system,
            "block": benchmark.block,
            "benchmark": column.name,
            "title": summary["title"] + ("" if summary["whole_set"] else " (part)"),
            "items": summary["items"],
            "is_share": benchmark.is_share,
            "higher_is_better": summary.get("higher_is_better", benchmark.higher_is_better),
            "score": interval.value,
            "low": interval.low,
            "high": interval.high,
            "answers": estimated.answers,
            "holes": estimated.holes,
            "remark": estimated.remark,
            "p_adjusted": p_value,
        }


def _remark(column: Column, systems: Sequence[str], confidence: float) -> Iterator[str]:
    """What a benchmark says of all systems together that have a score."""
    if (remark := column.benchmark.remark) is not None and systems:
        rows = {name: [r for f in column.files[name] for r in read_rows_of(f)] for name in systems}
        if text := remark(rows, confidence):
            yield text


def _unlike(column: Column) -> Iterator[str]:
    """Where scores do not compare, since systems were asked or judged in different ways."""
    for key, what in ASKED.items():
        found = [summary[key] for summary in column.summaries.values() if key in summary]
        if any(one != found[0] for one in found):
            yield f"{column.summary['title']}: {what} differ between the systems"


def write_tables(systems: Mapping[str, Sequence[Path]], folder: Path, rules: Rules) -> str:
    """Write the table in every format, with its picture; returns the Markdown."""
    table = make_table(systems, rules)
    folder.mkdir(parents=True, exist_ok=True)
    for suffix, render in RENDERERS.items():
        write_atomic(folder / f"table.{suffix}", render(table))
    draw(table, folder / "table.png")
    return RENDERERS["md"](table)


def _p_value(
    name: str, scores: Sequence[results.Scores], baseline: Sequence[results.Scores]
) -> float:
    """Of the difference to the baseline's."""
    if scores[0].items != baseline[0].items:
        raise ValueError(f"{name}: the systems have results on different items, expected the same")
    values_SI, weights_I = results.stacked(scores)
    reference_SI, reference_I = results.stacked(baseline)
    if not (weights_I.any() and reference_I.any()):
        return math.nan
    # Each has its own where they depend on the answers (Arena-Hard's decided games).
    is_same = np.array_equal(weights_I, reference_I)
    weights = weights_I if is_same else np.stack([weights_I, reference_I])
    return stats.compare(values_SI, reference_SI, weights, seed=results.SEED)
