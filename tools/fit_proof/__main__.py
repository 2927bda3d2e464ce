"""Measures fits and adapters of the Banking77 specialist. results/fit/README.md has the setup.

python -m tools.fit_proof curve 0.3 1 10      fit on these multiples of the default tokens
python -m tools.fit_proof measure NAME=MODEL  measure models, adapters or GGUF files
python -m tools.fit_proof adapter 1 64        compare that fit's adapter of rank 64 with an SVD
python -m tools.fit_proof table               print the stored results
"""

import argparse
import json
from pathlib import Path
from typing import Any

import numpy as np

from tools.fit_proof.curve import adapters, fit
from tools.fit_proof.measuring import measure

RESULTS = Path("results/fit/validation.json")


def stored() -> dict[str, dict[str, Any]]:
    """Return the results of each model so far."""
    return json.loads(RESULTS.read_bytes()) if RESULTS.exists() else {}


def store(name: str, model: str, sizes: dict[str, float]) -> None:
    """Measure a model, and add its scores and sizes to the results."""
    scores = {key: " ".join(f"{x:.3g}" for x in values) for key, values in measure(model).items()}
    results = stored() | {name: {key: round(size) for key, size in sizes.items()} | scores}
    RESULTS.parent.mkdir(parents=True, exist_ok=True)
    RESULTS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")


def cell(value: str | int) -> str:
    """Format a size, or the mean of scores with its standard error."""
    if isinstance(value, int):
        return f"{value:,}"
    scores = np.array(value.split(), dtype=float)
    return f"{scores.mean():.4f} ± {scores.std(ddof=1) / len(scores) ** 0.5:.4f}"


def main() -> None:
    """Run the command, and print all results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("curve", "measure", "adapter", "table"))
    parser.add_argument("words", nargs="*")
    arguments = parser.parse_args()
    if arguments.action == "curve":
        for factor in map(float, arguments.words):
            model, sizes = fit(factor)
            store(model.name, str(model), sizes)
    elif arguments.action == "measure":
        for word in arguments.words:
            name, _, path = word.partition("=")
            store(name, path, {})
    elif arguments.action == "adapter":
        multiple, rank = arguments.words
        for adapter in adapters(float(multiple), int(rank)):
            store(adapter.name, str(adapter), {})
    for name, result in stored().items():
        print(f"{name}:", ", ".join(f"{key} {cell(value)}" for key, value in result.items()))


if __name__ == "__main__":
    main()
