"""ZebraLogic: logic grid puzzles answered in JSON. A solution must get every cell right."""

import json
from typing import Any

from megadistill.evaluate.protocol import Benchmark, Fields, Item, PublishedFile, Score
from megadistill.inference.templates import load_template

TEMPLATE = "packaged:zebralogic-v1"


def to_item(row: Fields) -> Item:
    """Convert a row of ZebraLogic's grid_mode: puzzle and solution {header, rows}."""
    solution = row["solution"]
    if isinstance(solution, str):
        solution = json.loads(solution)
    header = list(solution["header"])
    rows = [list(line) for line in solution["rows"]]
    if header[0] != "House" or not rows or any(cell == "___" for line in rows for cell in line):
        raise ValueError(
            "the puzzle has no full solution; allenai/ZebraLogicBench hides it, so use `path: hub`"
        )
    shape = {f"House {line[0]}": dict.fromkeys(header[1:], "___") for line in rows}
    values = {"puzzle": row["puzzle"], "shape": json.dumps(shape)}
    messages = tuple(load_template(TEMPLATE, tuple(values)).fill(values))
    cells = {f"House {line[0]}": dict(zip(header[1:], line[1:], strict=True)) for line in rows}
    return Item(id=str(row["id"]), messages=messages, text=row["puzzle"], reference=cells)


def last_solution(text: str) -> dict[str, Any] | None:
    """Return the `solution` field of the last complete JSON object that has one."""
    decoder = json.JSONDecoder(strict=False)
    solution: dict[str, Any] | None = None
    start = text.find("{")
    while start >= 0:
        try:
            values, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError, RecursionError:
            start = text.find("{", start + 1)
            continue
        if isinstance(values, dict) and isinstance(values.get("solution"), dict):
            solution = values["solution"]
        start = text.find("{", end)
    return solution


def score(item: Item, answer: str) -> Score:
    """Score puzzle accuracy, with cell accuracy and a no-answer flag as details."""
    solution = last_solution(answer)
    total = correct = 0
    for house, cells in item.reference.items():
        predicted = (solution or {}).get(house)
        for name, truth in cells.items():
            total += 1
            correct += _same(predicted.get(name) if isinstance(predicted, dict) else None, truth)
    return Score(
        value=float(correct == total),
        extracted=None if solution is None else json.dumps(solution),
        details={"cells": correct / total, "no_answer": float(solution is None)},
    )


def _same(predicted: Any, truth: Any) -> bool:
    """Compare cells, ignoring case and surrounding whitespace. Of a list, use the first element."""
    truth, predicted = (
        value[0] if isinstance(value, list) and value else value for value in (truth, predicted)
    )
    if not isinstance(predicted, str | int | float):
        return False
    return str(predicted).lower().strip() == str(truth).lower().strip()


ZEBRALOGIC = Benchmark(
    title="ZebraLogic",
    rows=to_item,
    score=score,
    published=(
        PublishedFile(
            "WildEval/ZebraLogic@0a473f5a0054835754ed156d5a79c6ce27178bb1",
            "grid_mode/test-00000-of-00001.parquet",
        ),
    ),
    hint="`path: hub` downloads the grid_mode puzzles and their solutions from WildEval/ZebraLogic",
    size=1000,
)
