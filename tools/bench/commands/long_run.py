"""Copies the tiny run to `long`, with the metrics of a run of many steps."""

import json
import random
import shutil
import sys
from pathlib import Path

import yaml


def main(steps: int) -> None:
    """Repeat the two steps' metrics, each float lowered by up to 10%, so that fractions stay valid."""
    shutil.copytree("runs/tiny", "long", symlinks=True)
    metrics = Path("long/metrics.jsonl")
    rows = [json.loads(line) for line in metrics.read_text().splitlines()]
    rng = random.Random(0)
    with metrics.open("w") as stream:
        for step in range(steps + 1):
            row = {
                key: value * rng.uniform(0.9, 1.0) if isinstance(value, float) else value
                for key, value in rows[2 - step % 2 if step else 0].items()
            }
            stream.write(json.dumps(row | {"step": step}) + "\n")
    config = Path("long/config.yaml")
    config.write_text(yaml.safe_dump(yaml.safe_load(config.read_text()) | {"steps": steps}))
    progress = Path("long/state/progress.json")
    progress.write_text(
        json.dumps(json.loads(progress.read_text()) | {"step": steps, "steps": steps})
    )


if __name__ == "__main__":
    main(int(sys.argv[1]))
