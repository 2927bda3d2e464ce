"""Comparison of systems across benchmarks, with confidence intervals and significance tests.

Every system is tested against the first one (the baseline) on the same items. Holm's method
controls the family-wise error rate over the whole table.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.evaluate import results
from megadistill.evaluate.benchmarks import benchmark_of_summary
from megadistill.evaluate.benchmarks.recorded import least_coverage
from megadistill.evaluate.protocol import Benchmark
from megadistill.evaluate.report import stats
from megadistill.evaluate.results import Rules
from megadistill.evaluate.tables import COVERAGE, RENDERERS, Table, draw, mark
from megadistill.inference.blocks import read_rows_of
from megadistill.migrations.settings.formats import check_format

NO_INTERVAL = stats.Interval(value=math.nan, low=math.nan, high=math.nan)
"""Placeholder for a missing score in a data frame."""
ASKED = {
    "draw": "sampling settings",
    "judges": "judges",
    "custom": "the code or kwargs",
    "metric": "the matching rules",
    "environment": "the environment's code or settings",
}
"""Summary keys that should be equal across systems -> their labels."""
SUMMARISED = {"benchmark", "title", "items", "whole_set"}
"""Keys that every entry of a summary must have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """The results of all systems on one benchmark."""

    name: str
    summaries: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    """System -> its summary entry for this benchmark."""
    files: dict[str, list[Path]] = field(default_factory=dict)
    """System -> the scored transcripts of each of its seeds."""

    @property
    def summary(self) -> Mapping[str, Any]:
        """The summary entry of the first system."""
        return next(iter(self.summaries.values()))

    @property
    def benchmark(self) -> Benchmark:
        return benchmark_of_summary(self.summary)


def read_columns(systems: Mapping[str, Sequence[Path]]) -> list[Column]:
    """Read the systems' summaries and group them by benchmark.

    Raises `ValueError` for a directory without results, or for seeds with different benchmarks.
    """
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
        raise ValueError(f"{', '.join(systems)}: found no results on any benchmark")
    return list(columns.values())


def _read_summary(directory: Path) -> dict[str, Any]:
    """Read and validate the summary in a results directory. Raises `ValueError`."""
    check_format(directory.absolute().parent.parent)
    file = directory / results.SUMMARY
    summary = read_json(file)
    if summary is None:
        raise ValueError(
            f"{directory}: no {results.SUMMARY}; pass a results directory (RUN/results/SYSTEM)"
        )
    for name, entry in summary.items():
        if not isinstance(entry, dict) or not entry.keys() >= SUMMARISED:
            expected = ", ".join(sorted(SUMMARISED))
            raise ValueError(f"{file}: damaged, the entry {name} must have the keys {expected}")
        if not (rows := directory / f"{name}.parquet").is_file():
            raise ValueError(f"{rows}: no such file, but {file} lists results for this benchmark")
    return summary


def parse_systems(words: Sequence[str]) -> dict[str, list[Path]]:
    """Parse arguments of the form `DIR` or `NAME=DIR,DIR,...`, with one directory per seed.

    Paths may themselves contain `=` and commas, as the directories of sweeps do.
    """
    systems: dict[str, list[Path]] = {}
    for argument in words:
        name, paths = _split_name(argument)
        directories = [paths] if Path(paths).is_dir() else paths.split(",")
        name = name or Path(directories[0]).absolute().name
        if name in systems:
            raise ValueError(f"compare: two systems are called {name!r}; use NAME=DIR to name them")
        systems[name] = [Path(directory) for directory in directories]
    return systems


def _split_name(argument: str) -> tuple[str, str]:
    """Split `NAME=PATHS` at the first `=` that precedes a directory, or else at the last one."""
    parts = argument.split("=")
    splits = [("=".join(parts[:index]), "=".join(parts[index:])) for index in range(len(parts))]
    for name, paths in splits:
        if Path(paths).is_dir() or Path(paths.split(",")[0]).is_dir():
            return name, paths
    return splits[-1]


def make_table(systems: Mapping[str, Sequence[Path]], rules: Rules) -> Table:
    """Build the comparison table. The first system is the baseline."""
    baseline_name = next(iter(systems))
    all_rows: list[dict[str, Any]] = []
    remarks: list[str] = []
    for column in read_columns(systems):
        rows = list(_rows(column, baseline_name, rules))
        scored = [row["system"] for row in rows if not math.isnan(row["score"])]
        all_rows += rows
        remarks += [*_remark(column, scored, rules.confidence), *_mismatch_warnings(column)]
    return Table(
        frame=mark(all_rows, rules.confidence),
        systems=list(systems),
        confidence=rules.confidence,
        remarks=list(dict.fromkeys(remarks)),
    )


def _rows(column: Column, baseline_name: str, rules: Rules) -> Iterator[dict[str, Any]]:
    """Yield a table row per system, with its score and its p-value against the baseline."""
    summary = column.summary
    benchmark = column.benchmark
    whole_set = least_coverage([entry["whole_set"] for entry in column.summaries.values()])
    baseline = None
    for system, files in column.files.items():
        scores = [results.load_scores(file, benchmark.groups) for file in files]
        estimated = results.estimate(scores, rules, is_share=benchmark.is_share)
        p_value = math.nan
        if baseline is not None and estimated.interval is not None:
            if scores[0].items != baseline[0].items:
                raise _different_items(column, baseline_name, system)
            p_value = _p_value(scores, baseline)
        if system == baseline_name and estimated.interval is not None:
            baseline = scores
        interval = estimated.interval or NO_INTERVAL
        yield {
            "system": system,
            "block": benchmark.block,
            "benchmark": column.name,
            "title": summary["title"] + COVERAGE[whole_set],
            "coverage": COVERAGE[whole_set],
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
    """Yield the benchmark's note about the systems that have a score, if there is one."""
    if (remark := column.benchmark.remark) is not None and systems:
        rows = {name: [r for f in column.files[name] for r in read_rows_of(f)] for name in systems}
        if text := remark(rows, confidence):
            yield text


def _mismatch_warnings(column: Column) -> Iterator[str]:
    """Yield a warning for each sampling or judge setting that makes scores incomparable."""
    for key, label in ASKED.items():
        values = [summary[key] for summary in column.summaries.values() if key in summary]
        if any(value != values[0] for value in values):
            yield f"{column.summary['title']}: {label} differ between the systems"
    if len({summary.get("probe_rules") for summary in column.summaries.values()}) > 1:
        yield (
            f"{column.summary['title']}: scored by different versions of the rules, so the scores "
            "are not comparable. Run the older evaluation again to rescore its stored answers."
        )


def write_tables(systems: Mapping[str, Sequence[Path]], folder: Path, rules: Rules) -> str:
    """Write the table in every format, along with its plot, and return the Markdown."""
    table = make_table(systems, rules)
    folder.mkdir(parents=True, exist_ok=True)
    for suffix, render in RENDERERS.items():
        write_atomic(folder / f"table.{suffix}", render(table))
    draw(table, folder / "table.png")
    return RENDERERS["md"](table)


def _different_items(column: Column, *systems: str) -> ValueError:
    """Build the error for systems that cannot be paired, naming those with partial results."""
    summaries = {system: column.summaries[system] for system in systems}
    counts = ", ".join(
        f"{system} has {summary['items']}{COVERAGE[summary['whole_set']]}"
        for system, summary in summaries.items()
    )
    return ValueError(
        f"{column.name}: the systems have results on different items: {counts}. Evaluate them on "
        "the same items."
    )


def _p_value(scores: Sequence[results.Scores], baseline: Sequence[results.Scores]) -> float:
    """Compute the p-value of the difference between a system and the baseline."""
    values_SI, weights_I = results.stack_seeds(scores)
    reference_SI, reference_I = results.stack_seeds(baseline)
    if not (weights_I.any() and reference_I.any()):
        return math.nan
    # Weights can depend on the answers (Arena-Hard's decisive games) and so differ between systems.
    is_same = np.array_equal(weights_I, reference_I)
    weights = weights_I if is_same else np.stack([weights_I, reference_I])
    return stats.compare(values_SI, reference_SI, weights, seed=results.SEED)
