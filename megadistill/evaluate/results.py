"""Evaluation results: a Parquet file of scored transcripts per benchmark, and a summary.

    RUN/results/SYSTEM/BENCHMARK.parquet   every answer with its score
    RUN/results/SYSTEM/summary.json        benchmark -> protocol, score, interval and details

A missing answer is not the same as a wrong one. Answers that were never generated or have no
readable verdict (`holes` in the stored files) are counted and shown next to the score. If too many
are missing, or if most answers were truncated inside their thought, no score is reported.

Shape suffixes: S is the number of seeds and I the number of items.
"""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.config.evaluate import BenchmarkKind
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.benchmarks import custom, get_benchmark
from megadistill.evaluate.protocol import SHORTENED
from megadistill.evaluate.report import stats
from megadistill.evaluate.report.stats import Array, Interval
from megadistill.inference.blocks import Row, read_rows_of
from megadistill.inference.thought_limits import are_most

SUMMARY = "summary.json"
SEED = 0
"""Seed for bootstrap resampling and significance tests."""
NOT_A_NUMBER = "not_a_number"
_REASON_LABELS = {"cut": "truncated"}
"""Stored reason -> its label in tables, where the two differ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scores:
    """A system's scores on a benchmark's items."""

    items: tuple[str, ...]
    values_I: Array
    weights_I: Array
    """Weight of each item. Items with weight 0 are excluded."""
    details: Mapping[str, float]
    """Means of the additional metrics over the scored answers."""
    num_answers: int
    holes: Mapping[str, int]
    """Reason -> number of answers without a score."""
    faults: Mapping[str, int]
    """Counts of scored answers that were truncated, had no final answer, or were shortened."""
    num_cut_thoughts: int = 0
    """Number of answers that were truncated inside their thought."""


def summarise(rows: Sequence[Row], groups: str) -> Scores:
    """Average each item's samples and compute the item's weight in the overall score."""
    values: dict[str, list[tuple[float, float]]] = defaultdict(list)
    group_of: dict[str, str] = {}
    details: Counter[str] = Counter()
    holes: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    for row in rows:
        value = row["value"]
        weight = row["weight"]
        hole = row.get("hole")
        if not math.isfinite(value):
            value = weight = 0.0
            hole = hole or NOT_A_NUMBER
        values[row["item"]].append((value, weight))
        group_of[row["item"]] = row["group"]
        if hole:
            holes[hole] += 1
            continue
        row_details = json.loads(row["details"])
        details.update(row_details)
        faults["cut"] += row["finish_reason"] == "length"
        faults["no_answer"] += row_details.get("no_answer", 0.0) > 0
        faults[SHORTENED] += row_details.get(SHORTENED, 0.0) > 0
    items = tuple(sorted(values))
    weights = np.array([sum(weight for _, weight in values[item]) for item in items])
    if groups == "mean_of_means":
        included = weights > 0
        weights[included] = group_weights(
            [group_of[item] for item, keep in zip(items, included, strict=True) if keep]
        )
    return Scores(
        items=items,
        values_I=np.array([_mean(values[item]) for item in items]),
        weights_I=weights,
        details={name: total / (len(rows) - holes.total()) for name, total in details.items()},
        num_answers=len(rows),
        holes=holes,
        faults=+faults,
        num_cut_thoughts=sum(map(_is_cut_in_thought, rows)),
    )


def _is_cut_in_thought(row: Row) -> bool:
    is_cut = row.get("finish_reason") == "length"
    return is_cut and split_thought(row.get("written") or "").is_unfinished


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """A system's score on a benchmark, with its confidence interval and a remark."""

    interval: Interval | None
    """None if there is no score; `remark` then gives the reason."""
    remark: str
    answers: int
    holes: int


@dataclass(frozen=True, slots=True)
class Rules:
    """The confidence level, and the maximum fraction of missing answers that allows a score."""

    confidence: float = 0.95
    max_missing_fraction: float = 0.05


def estimate(seeds: Sequence[Scores], rules: Rules, *, is_share: bool) -> Estimate:
    """Estimate a system's score and its confidence interval over all of its seeds."""
    answers = sum(scores.num_answers for scores in seeds)
    holes = sum((Counter(scores.holes) for scores in seeds), Counter[str]())
    faults = sum((Counter(scores.faults) for scores in seeds), Counter[str]())
    remark = _counted(holes + faults)
    values_SI, weights_I = stack_seeds(seeds)
    interval = None
    if are_most(num_cut := sum(scores.num_cut_thoughts for scores in seeds), answers):
        remark = f"no score, {num_cut} of {answers} answers were truncated inside their thought"
    elif holes.total() <= rules.max_missing_fraction * answers and weights_I.any():
        interval = stats.interval(
            values_SI, weights_I, seed=SEED, confidence=rules.confidence, shares=is_share
        )
    else:
        remark = f"no score, {holes.total()} of {answers} answers are missing: {_counted(holes)}"
        if faults:
            remark += f"; of the others, {_counted(faults)}"
    return Estimate(interval=interval, remark=remark, answers=answers, holes=holes.total())


def _counted(reasons: Counter[str]) -> str:
    return ", ".join(
        f"{count} {_REASON_LABELS.get(reason, reason.replace('_', ' '))}"
        for reason, count in reasons.most_common()
    )


def describe(file: Path, kind: BenchmarkKind, rules: Rules) -> dict[str, Any]:
    """Build the `summary.json` entry for a benchmark's results file."""
    benchmark = get_benchmark(kind)
    scores = load_scores(file, benchmark.groups)
    estimated = estimate([scores], rules, is_share=benchmark.is_share)
    return {
        **custom.summary_fields(kind, benchmark),
        "title": benchmark.title,
        "whole_set": benchmark.size in (None, len(scores.items)),
        "items": len(scores.items),
        "answers": scores.num_answers,
        "holes": dict(scores.holes),
        "cut": scores.faults.get("cut", 0),
        "cut_in_thought": scores.num_cut_thoughts,
        "score": asdict(estimated.interval) if estimated.interval else None,
        "remark": estimated.remark,
        "details": dict(scores.details),
    }


def stack_seeds(seeds: Sequence[Scores]) -> tuple[Array, Array]:
    """Stack a system's seeds into values [S, I] and weights [I].

    An item is included only if it has a positive weight in every seed.
    """
    if any(scores.items != seeds[0].items for scores in seeds):
        raise ValueError(
            "a system's seeds have results on different items; evaluate them on the same items"
        )
    weights_SI = np.stack([scores.weights_I for scores in seeds])
    weights_I = np.where((weights_SI > 0).all(0), weights_SI.mean(0), 0.0)
    return np.stack([scores.values_I for scores in seeds]), weights_I


def group_weights(groups: Sequence[str]) -> Array:
    """Compute item weights that macro-average over tasks, then over categories.

    Each group is `category/task`. The weights sum to the number of items.
    """
    sizes = Counter(groups)
    tasks = Counter(group.partition("/")[0] for group in sizes)
    return np.array(
        [
            len(groups) / (len(tasks) * tasks[group.partition("/")[0]] * sizes[group])
            for group in groups
        ]
    )


def load_scores(file: Path, groups: str) -> Scores:
    """Load a benchmark's results file. Raises `ValueError` if it holds no scored answers."""
    try:
        return summarise(read_rows_of(file), groups)
    except (LookupError, TypeError, ValueError) as error:
        raise ValueError(f"{file}: found no scored answers: {error!r}") from error


def _mean(pairs: Sequence[tuple[float, float]]) -> float:
    total = sum(weight for _, weight in pairs)
    return sum(value * weight for value, weight in pairs) / total if total else 0.0
