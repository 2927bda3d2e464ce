"""Test whether a recovery brings back tool calls, languages, thinking or skill at a game.

    python -m tools.ability_proof granite base=MODEL specialist=MODEL recovered=MODEL
    python -m tools.ability_proof thinking    # only print the stored results

results/abilities/README.md says how to get the models and the data.
"""

import argparse
import csv
import json
import random
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from megadistill.config.core_yaml import write_yaml
from megadistill.evaluate.protocol import Fields
from tools.ability_proof import benchmarks
from tools.recover_proof.table import mean_text, ratio_text

ROOT = Path("runs/ability_proof")
RESULTS = Path(__file__).parents[2] / "results" / "abilities"
TESTS = {
    "granite": ("bfcl", "language", "domain"),
    "thinking": ("thinking", "domain"),
    "game": ("guess_test", "domain"),
}
GAMES = ("guess_validation", "guess_test")
"""The files that `tools.environment_proof.rows` writes."""


def domain_rows() -> Iterator[Fields]:
    """Yield Banking77's test messages."""
    with (benchmarks.DATA / "banking77_test.csv").open(newline="", encoding="utf-8") as stream:
        for number, row in enumerate(csv.DictReader(stream)):
            yield {"id": str(number), "question": row["text"], "answer": row["category"]}


SAMPLES: dict[str, tuple[Callable[[], Iterator[Fields]], int]] = {
    "bfcl": (benchmarks.bfcl_rows, 100),
    "language": (benchmarks.language_rows, 90),
    "thinking": (benchmarks.svamp_rows, 150),
    "domain": (domain_rows, 400),
}
"""Each test's rows, and the size of its random sample."""


def entry(test: str) -> dict[str, Any]:
    """Write a test's sample, and return its entry in an evaluation's config."""
    if test in GAMES:
        game = {"import_path": "tools.environment_proof.game:GuessTheNumber"}
        return {
            "kind": "environment",
            "path": str(benchmarks.DATA / f"{test}.jsonl"),
            "max_tokens": 384,
            "temperature": 1.0,  # There are only 20 different games.
            "environment": game | {"max_turns": 6, "max_turn_tokens": 16},
        }
    rows, count = SAMPLES[test]
    file = ROOT / f"{test}.jsonl"
    if not file.exists():
        sample = random.Random(0).sample(list(rows()), count)
        file.write_text("".join(f"{json.dumps(row)}\n" for row in sample), encoding="utf-8")
    if test == "domain":
        return {"kind": "exact_match", "path": str(file), "max_tokens": 26}
    import_path = f"{benchmarks.__name__}:{test.upper()}"
    return {"kind": "custom", "import_path": import_path, "path": str(file)}


def evaluate(study: str, name: str, model: str, tests: Sequence[str]) -> pd.Series:
    """Run or resume a model's evaluation, and return its score on every item."""
    root = ROOT / f"{study}-{name}"
    ROOT.mkdir(parents=True, exist_ok=True)
    engine = {"max_num_seqs": 128, "kv_cache_gib": 2}
    system = {"kind": "serve", "precision": "fp32", "max_model_len": 1024, "engine": engine}
    tree = {
        "name": root.name,
        "runs_dir": str(ROOT),
        "device": "cpu",
        "thinking_max_tokens": 0,
        "systems": {name: system | {"path": model}},
        "benchmarks": {test: entry(test) for test in tests},
    }
    file = root.with_suffix(".yaml")
    file.write_text(write_yaml(tree), encoding="utf-8")
    subprocess.run([sys.executable, "-m", "megadistill", "eval", "run", file], check=True)
    scores = {}
    for test in tests:
        for row in pd.read_parquet(root / "results" / name / f"{test}.parquet").itertuples():
            scores[test, row.item] = row.value
            if test == "thinking":
                scores["correct", row.item] = json.loads(row.details).get("correct", 0)
    return pd.Series(scores, name=name).rename_axis(["test", "item"])


def stored(file: Path) -> pd.DataFrame:
    """Read the scores, with a row per item and a column per model."""
    return pd.read_csv(file, dtype={"item": str}).set_index(["test", "item"])


def lines(scores: pd.DataFrame) -> Iterator[str]:
    """Yield each model's score, and the share that it regained or kept."""
    for test, rows in scores.groupby("test"):
        models = {name: one.to_numpy(float) for name, one in rows.dropna(axis=1).items()}
        full, zero = models.get("base"), models.get("specialist")
        if test == "domain":
            full, zero = zero, np.zeros(len(rows))
        for name, values_I in models.items():
            is_input = name in ("base", "specialist")
            share = (
                "" if is_input or full is None or zero is None else ratio_text(values_I, full, zero)
            )
            yield f"{test:18}{name:18}{mean_text(values_I):22}{share}"


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("study", choices=TESTS)
    parser.add_argument("models", nargs="*", metavar="NAME=MODEL")
    parser.add_argument(
        "--tests", nargs="+", choices=[*SAMPLES, *GAMES], help="by default, the study's"
    )
    options = parser.parse_args()
    file = RESULTS / f"{options.study}.csv"
    for name, _, model in (one.partition("=") for one in options.models):
        tests = [one for one in TESTS[options.study] if (name, one) != ("base", "domain")]
        scores = evaluate(options.study, name, model, options.tests or tests).to_frame()
        scores = scores.combine_first(stored(file)) if file.exists() else scores
        scores.sort_index().to_csv(file, float_format="%g")
    sys.stdout.write("".join(f"{line}\n" for line in lines(stored(file))))


if __name__ == "__main__":
    main()
