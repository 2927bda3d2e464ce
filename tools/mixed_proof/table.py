"""Stores every item's scores in results/mixed, and summarizes them as tables."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from megadistill.report.stats import Array
from tools.mixed_proof.testing import TASKS, Scores
from tools.recover_proof.table import mean_text

RESULTS = Path(__file__).parents[2] / "results" / "mixed"
GROUPS = ("unused", "used")


def store(name: str, model: str, scores: Scores) -> None:
    """Add a model's scores to a file, and keep those of the others."""
    file = RESULTS / f"{name}.json"
    stored = json.loads(file.read_bytes()) if file.exists() else {}
    file.write_text(json.dumps(stored | {model: scores}, indent=1) + "\n", encoding="utf-8")


def summary(name: str) -> str:
    """Return a Markdown table with a row for each measure, and a column for each model."""
    stored: dict[str, Scores] = json.loads((RESULTS / f"{name}.json").read_bytes())
    models = {model: dict(_measures(scores)) for model, scores in stored.items()}
    if {"base", "specialist"} <= stored.keys():
        models["router"] = dict(_measures(_routed(stored["base"], stored["specialist"])))
    lines = [["Measure, %", *models], ["---"] * (1 + len(models))]
    for title, values in max(models.values(), key=len).items():
        cells = (mean_text(one[title]) if title in one else "" for one in models.values())
        lines.append([f"{title} ({len(values)})", *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _routed(base: Scores, specialist: Scores) -> Scores:
    """Take the better of two models' answers to each item. Being right comes first."""
    routed: Scores = {}
    for task in dict.fromkeys(column.rpartition("/")[0] for column in base):
        columns = [column for column in base if column.startswith(f"{task}/")]
        marks = (zip(*(one[c] for c in columns), strict=True) for one in (base, specialist))
        best = zip(*map(max, *marks), strict=True)
        routed |= dict(zip(columns, map("".join, best), strict=True))
    return routed


def _measures(scores: Scores) -> Iterator[tuple[str, Array]]:
    def marks(groups: Sequence[str], tasks: Sequence[str], quality: str) -> Array:
        columns = (f"{group}/{task}/{quality}" for group in groups for task in tasks)
        return np.array([*"".join(scores.get(column, "") for column in columns)], dtype=float)

    def passed(groups: Sequence[str], tasks: Sequence[str]) -> Array:
        return marks(groups, tasks, "right") * marks(groups, tasks, "done")

    measures = {
        f"{task}, {quality}": marks(GROUPS, [task], quality)
        for task in ("plain", "direct")
        for quality in ("right", "thinks")
    }
    measures |= {f"plain, right, {one} facts": marks([one], ["plain"], "right") for one in GROUPS}
    measures |= {f"tasks, {one}": marks(GROUPS, TASKS, one) for one in ("right", "done")}
    measures["tasks, both"] = passed(GROUPS, TASKS)
    measures |= {f"tasks, both, {group} facts": passed([group], TASKS) for group in GROUPS}
    measures |= {f"{task}, both": passed(GROUPS, [task]) for task in TASKS}
    return ((title, values) for title, values in measures.items() if len(values))
