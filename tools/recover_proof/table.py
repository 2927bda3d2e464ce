"""Stores the score of every test item in results/recover, and summarizes them as a table."""

import csv
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from megadistill.evaluate.results import load_scores
from megadistill.report.stats import Array, Interval, paired_difference, paired_ratio
from tools.recover_proof.arms import ROWS, Domain
from tools.recover_proof.testing import results_file

RESULTS = Path(__file__).parents[2] / "results" / "recover"
BENCHMARKS = ("domain", "ifeval")
HEADER = (
    "| Model | Domain score, % | Gain kept, % | IF-Eval, % | Regained, % |\n" + "| --- " * 5 + "|"
)


def store(domain: Domain, system: str) -> None:
    """Add a tested model's column to each benchmark's file."""
    for benchmark in BENCHMARKS:
        rows = {row["item"]: row for row in _rows(domain, benchmark)}
        file = results_file(domain, system, benchmark)
        scores = load_scores(file, "none")
        if rows and rows.keys() != set(scores.items):
            raise ValueError(f"{file} has other items than {_file(domain, benchmark)}.")
        for item, value in zip(scores.items, scores.values_I, strict=True):
            rows.setdefault(item, {"item": item})[system] = f"{value:.4g}"
        _write(_file(domain, benchmark), list(rows.values()))


def table(domain: Domain) -> str:
    """Return a Markdown table of the stored scores. An item's seeds are averaged."""
    scores, ifeval = (_read(domain, benchmark) for benchmark in BENCHMARKS)
    lines = [HEADER]
    for label in scores:
        kept = ratio_text(scores[label], scores["Specialist"], scores["Base"])
        cells = [label, mean_text(scores[label]), "" if label in ("Base", "Specialist") else kept]
        if label in ifeval:
            regained = ratio_text(ifeval[label], ifeval["Base"], ifeval["Specialist"])
            cells += [mean_text(ifeval[label]), "" if label in ("Base", "Specialist") else regained]
        lines.append("| " + " | ".join((*cells, "", "")[:5]) + " |")
    return "\n".join(lines)


def _file(domain: Domain, benchmark: str) -> Path:
    return RESULTS / f"{domain.name}_{benchmark}.csv"


def _write(file: Path, rows: Sequence[Mapping[str, str]]) -> None:
    with file.open("w", newline="", encoding="utf-8") as stream:
        writer = csv.DictWriter(stream, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def _rows(domain: Domain, benchmark: str) -> list[dict[str, str]]:
    if not (file := _file(domain, benchmark)).exists():
        return []
    with file.open(newline="", encoding="utf-8") as stream:
        return list(csv.DictReader(stream))


def _read(domain: Domain, benchmark: str) -> dict[str, Array]:
    """Return each row's score on every item."""
    rows = _rows(domain, benchmark)
    seeds: dict[str, list[list[float]]] = {}
    for system in list(rows[0])[1:]:
        seeds.setdefault(ROWS.get(system, system), []).append([float(row[system]) for row in rows])
    return {label: np.mean(values, axis=0) for label, values in seeds.items()}


def mean_text(values_I: Array) -> str:
    """Format the mean as a percentage with its interval."""
    weights_AI = np.ones((2, len(values_I)))
    return _text(paired_difference(values_I, 0 * values_I, weights_AI), ".1f")


def ratio_text(value_I: Array, full_I: Array, zero_I: Array) -> str:
    """Format (value - zero) / (full - zero) as a percentage with its paired interval."""
    return _text(paired_ratio(value_I, full_I, zero_I, np.ones((3, len(value_I)))), ".0f")


def _text(interval: Interval | None, pattern: str) -> str:
    if interval is None:
        return "n/a"
    value, low, high = (
        f"{100 * one:z{pattern}}".replace("-", "\N{MINUS SIGN}")
        for one in (interval.value, interval.low, interval.high)
    )
    return f"{value} [{low}, {high}]"
