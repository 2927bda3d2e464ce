"""Compare the methods of recovery and specialization at equal time, by their generated answers.

    python -m tools.compare_methods --local
    python -m tools.compare_methods tools/compare_methods/gpu.yaml configs/clusters/_mysite.yaml

Run the same command again to resume. results/methods/README.md lists the data files and the rules.
"""

import argparse
import shutil
import sys
from pathlib import Path

from megadistill.config import load
from tools.compare_methods.config import ComparisonConfig
from tools.compare_methods.report import write_report
from tools.compare_methods.stages import Comparison

DEFAULTS = Path(__file__).with_name("study.yaml")


def main() -> int:
    """Run or submit the unfinished work, and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("overrides", nargs="*", help="YAML files and KEY=VALUE for study.yaml")
    parser.add_argument("--only", action="append", metavar="RUNS", help="such as '*-labels-s0'")
    parser.add_argument("--local", action="store_true", help="run here, even if there is Slurm")
    parser.add_argument("--report", action="store_true", help="only report the saved results")
    arguments = parser.parse_intermixed_args()
    config = load(ComparisonConfig, DEFAULTS, arguments.overrides)
    is_done = True
    if not arguments.report:
        comparison = Comparison(config, arguments.only or ["*"])
        if arguments.local or shutil.which("sbatch") is None:
            is_done = comparison.run_here()
        elif comparison.submit():
            print(f"follow it with: megadistill status {config.root}")
            return 0
    print(write_report(config))
    return 0 if is_done else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ValueError as error:
        sys.exit(str(error))
