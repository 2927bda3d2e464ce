"""Compare step times with round-robin dispatch, queue dispatch and partial rollouts.

    python tools/bench_dealing.py configs/embedded/mopd_medical.yaml rollout.max_tokens=256 steps=4

Runs `megadistill train` locally once per mode, and prints a Markdown table of the mean seconds per
step, excluding the first step.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from statistics import mean

from megadistill.config import RunConfig, load
from megadistill.metrics import read_metrics
from megadistill.rundir import RunDir

WAYS = {
    "turns": ["rollout.dealing=turns"],
    "queue": ["rollout.dealing=queue"],
    "queue, carry": ["rollout.dealing=queue", "rollout.tail=carry"],
}
COLUMNS = {
    "sampling waited for": "time/rollout",
    "sampling hidden": "time/rollout_hidden",
    "scoring": "time/score",
    "training": "time/train",
    "step": "time/step",
    "response tokens": "rollout/tokens",
}


def main() -> None:
    """Run each mode once and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config")
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE")
    options = parser.parse_args()
    print(f"| | {' | '.join(COLUMNS)} |\n| --- {'| --- ' * len(COLUMNS)}|")
    for way, settings in WAYS.items():
        with tempfile.TemporaryDirectory(prefix="megadistill-dealing-") as folder:
            off = ["checkpoint.export=false", "evaluate.every=0", 'log.wandb="off"']
            found = steps(
                options.config, [*options.overrides, *off, *settings, f"runs_dir={folder}"]
            )
        print(f"| {way} | {' | '.join(f'{value:.1f}' for value in found)} |", flush=True)


def steps(config: str, overrides: Sequence[str]) -> list[float]:
    """Train, and return the mean of each column over the run."""
    command = [sys.executable, "-m", "megadistill", "train", config, *overrides]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    rows = read_metrics(RunDir.of(load(RunConfig, config, overrides)).metrics_file)
    return [mean(row.get(key, 0.0) for row in rows if row["step"] > 1) for key in COLUMNS.values()]


if __name__ == "__main__":
    main()
