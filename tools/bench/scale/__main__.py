"""Measure how a step's host work, host memory and GPU idle time grow with the batch.

    python -m tools.bench scale --output results/measurements

The host part runs the real training loop, in real processes with a tiny model and, up to ten times
the paper's batch, on one rank with synthetic peers and model outputs. The idle part is a simulation.
Both print Markdown tables, which results/measurements/README.md explains. It needs Linux and 5 GiB of memory.
"""

import argparse
import json
import os
import sys
from pathlib import Path

from megadistill.common.utils.imports import quick_imports


def main() -> None:
    """Run the chosen parts, and write their raw figures if asked to."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", choices=("host", "idle"), help="run only this part")
    parser.add_argument("--quick", action="store_true", help="run a few tiny host cases only")
    parser.add_argument("--output", type=Path, help="a directory for scale.json and idle.json")
    options = parser.parse_args()
    if options.quick and options.only == "idle":
        parser.error("--quick has no idle part. Leave out --quick or --only idle.")
    output = options.output
    if output is not None:
        output.mkdir(parents=True, exist_ok=True)
    os.environ["OMP_NUM_THREADS"] = "1"  # Spinning workers would count as CPU time.
    if options.only != "idle":
        with quick_imports("sklearn", "wandb"):  # As a trainer does.
            from tools.bench.scale import cases, host  # noqa: PLC0415
        results = host.run(cases.quick_groups() if options.quick else cases.groups())
        if output is not None:
            lines = ",\n".join(map(json.dumps, results))
            (output / "scale.json").write_text(f"[\n{lines}\n]\n")
    if options.only != "host" and not options.quick:
        from tools.bench.scale import idle  # noqa: PLC0415

        idle.run(output and output / "idle.json")


if __name__ == "__main__":
    main()
    # On a normal exit, Triton would report dozens of its own leaks.
    sys.stdout.flush()
    os._exit(0)
