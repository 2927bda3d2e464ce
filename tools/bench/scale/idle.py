"""Simulate the idle time of trainers and engines in the medical run on 32 H100s.

    python -m tools.bench.scale.idle [OUTPUT.json]

Nothing here is measured: the scheduler is real, but the GPUs are the planner's cost model.
"""

import json
import sys
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from megadistill.trainer.planning.estimate import PlannedJob, step_seconds
from tools.bench.scale.idle_jobs import medical_job
from tools.bench.scale.idle_simulation import simulate

MODES = {
    "synchronous": "rollout.max_staleness=0 rollout.tail=wait",
    "stale": "rollout.max_staleness=2 rollout.tail=wait",
    "partial": "rollout.max_staleness=0 rollout.tail=carry",
    "stale and partial": "rollout.max_staleness=2 rollout.tail=carry",
}
COLUMNS = {
    "Run": "{name}",
    "Step, s": "{step_s:.0f}",
    "`plan`, s": "{planned_step_s:.0f}",
    "Trainers idle": "{trainer_idle:.0%}",
    "Engines idle": "{engine_idle:.0%}",
    "Age, mean / max": "{mean_age:.1f} / {max_age}",
    "GPU-hours": "{gpu_hours:.0f}",
}


def simulated_rows(title: str, jobs: Iterable[tuple[str, PlannedJob]]) -> list[dict[str, Any]]:
    """Simulate the named jobs, print a Markdown table of them, and return all their figures."""
    print(f"\n{title} (simulated)\n")
    print("|", " | ".join(COLUMNS), "|")
    print("|", " | ".join(["---"] * len(COLUMNS)), "|")
    rows = []
    for name, job in jobs:
        figures = asdict(simulate(job)) | {"planned_step_s": sum(step_seconds(job).values())}
        row = {"name": name} | {key: round(value, 4) for key, value in figures.items()}
        print("|", " | ".join(COLUMNS.values()).format_map(row), "|", flush=True)
        rows.append(row)
    return rows


def write_results(output: Path | None, results: dict[str, Any]) -> None:
    """Write the figures to `output`, if any, with a label that says what they are."""
    if output is not None:
        labeled = {"source": "simulated H100s, not measured"} | results
        output.write_text(json.dumps(labeled, indent=1) + "\n")


def run(output: Path | None = None) -> dict[str, Any]:
    """Simulate the four modes with dedicated engines, and the asynchronous variant."""
    variant = "medical_dedicated"
    jobs = {f"{variant}, {name}": medical_job(variant, mode) for name, mode in MODES.items()}
    jobs["medical_async"] = medical_job("medical_async")
    rows = simulated_rows("Idle time on 32 H100s", jobs.items())
    print(
        "\nResponses have {mean_length:,.0f} tokens on average and {p99_length:,.0f} at the 99th "
        "percentile, and {share_at_cap:.1%} reach the limit.".format_map(rows[0])
    )
    results = {"modes": rows}
    write_results(output, results)
    return results


if __name__ == "__main__":
    run(Path(sys.argv[1]) if sys.argv[1:] else None)
